"""Hierarchical reduction: within each machine first, then across machines.

Only the program's threads launch NCCL calls, because its kernels also wait for other process
groups. The all-gathers follow the last bucket, so that their order depends on no timing.

DDP promises that all ranks sum the same buckets in each backward pass. A script with
``DistributedOptimizer`` promises only that they all step or call ``join()``. So its ranks meet
before each reduce-scatter (meetings.py). Timing changes only the overlap, never the values.

There is one exception, for ``cross_barrier`` with ``nonblocking``. While a process uses no other
communicator, the completion thread launches each all-gather when its shard has arrived, as BytePS
does. They follow the forward order that the machine's first rank has observed, so the rank that has
launched the fewest can always go on. Forward hooks launch no NCCL calls, since ranks may run
different modules, or meet at a barrier first.
"""
