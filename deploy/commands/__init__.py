"""The commands that inspect a service: status, jobs, tune, doctor and trace."""
