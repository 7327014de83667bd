"""What both launchers use: a machine's daemons, child processes, addresses and output."""
