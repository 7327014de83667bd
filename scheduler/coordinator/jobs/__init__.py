"""The multi-job service: concurrent jobs on one coordinator, each with its own core."""
