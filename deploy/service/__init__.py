"""What both launchers use: a machine's daemons, child processes, addresses and output.

A selected network is tested before it is used, since a firewall may close it where the default one
works. There is no NAT traversal: a machine learns its outer address from ``--advertise`` or from
torchrun's endpoint.
"""
