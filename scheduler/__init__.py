"""The decisions of gradsum: who takes part, where slices live, and when they are sent.

- ``transfer``: ByteScheduler's queue and the flow control, which workers and servers use.
- ``tuning``: ByteScheduler's tuner, and the choice of the slice size.
- ``plan``: the slices, and BytePS's placement of them.
- ``links``: the measured rates of the links, on which that placement depends.
- ``coordinator``: the process that manages the jobs, which BytePS calls the scheduler.

Only the coordinator's daemon.py and monitoring.py use sockets. Only its journal/ and
tuning/tune_file.py write files.
"""
