"""Collective operations: push_pull, all-reduce, broadcast, allgather and join."""
