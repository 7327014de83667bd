"""``--hosts``: one command, the controller, starts the usual launcher on each machine over ssh."""
