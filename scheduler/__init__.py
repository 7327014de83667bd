"""The decisions of gradsum: who takes part, where slices live, and when they are sent.

In BytePS "scheduler" names the coordinator process. This folder also holds the transfer queue,
which workers and servers use. Only coordinator/daemon.py (sockets), journal/ and
tuning/tune_file.py (files) do I/O.
"""
