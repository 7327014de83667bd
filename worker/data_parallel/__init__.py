"""The front ends that keep a replica of the model on each rank.

Every front end compresses each parameter separately, so results do not depend on DDP's buckets.
"""
