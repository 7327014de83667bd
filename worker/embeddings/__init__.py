"""Embedding tables whose rows and optimizer state are hosted on table servers.

- Workers push to every replica, and copy shards to a replacement. So servers need no log, leader or
  connection to each other. But pushes grow with ``replicas``, and training pauses for copies.
- The update rules are written in NumPy, so that servers need no torch. There are only three.
- The training thread uses the sockets itself, since a lookup blocks anyway. A lost server is
  therefore noticed at the next call.
- Partitions are timed on scratch tables, since the real table would have to move for each
  candidate. That measurement ignores cache misses.
"""
