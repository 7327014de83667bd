"""``gradsum plan``: estimates a job's step time beside NCCL's, and the CPU machines it needs."""
