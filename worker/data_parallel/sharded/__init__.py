"""The all-gathers and reduce-scatters of sharded training, for the setting ``collectives``."""
