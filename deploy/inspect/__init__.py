"""The commands that inspect a service or a machine, such as status, top, doctor and bench."""
