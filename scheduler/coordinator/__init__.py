"""The coordinator process and the state machine that manages a job's lifecycle."""
