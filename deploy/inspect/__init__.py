"""The commands for a running service or a machine, such as status, stop, top, doctor and bench."""
