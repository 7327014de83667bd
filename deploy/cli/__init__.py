"""The ``gradsum`` command: arguments, exit codes, shell completion and the man page."""

from gradsum.deploy.cli.entry_point import main as main
