"""The table of settings, and their sources: files, launchers and variables."""
