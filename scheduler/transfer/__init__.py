"""Transfer: which slice is sent next, and how much a sender may have in flight.

Start with transfer_queue.py, which is ByteScheduler's algorithm. Two limits apply to a sender:

- The *window* is the bytes of pushes whose sums may be outstanding. The sender chooses it, to keep
  its link busy and its order open to change (window.py).
- *Credit* is the bytes that a receiver grants to a sender, to protect its memory (credit.py).

flow_control.py applies both to the connections of a process. A *shard* is a part of a model, a
tensor or a table, and never a process.
"""
