"""``gradsum launch --failover``: another machine takes over when the coordinator's is lost.

The job survives by a restart, without consensus: its nodes save, and the launchers elect the next
coordinator (election.py). They hold the run's identity in notes that end with them, and not on the
disks, so a new launch is free to choose a checkpoint. If a partition comes before that choice, each
side chooses among its own disks, and the one that is ahead prevails.

A replacement with an outdated list has nobody to ask. For that case alone, launchers announce their
port by a UDP broadcast, which ZeroMQ's stable sockets cannot send.
"""
