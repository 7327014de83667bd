"""The general path of a group that spans machines and has keys: every call travels encrypted.

This package checks a call's arguments and flattens its tensors. In worker/exchange/, collectives.py
makes the call of transfers, and transfers.py moves them in condensed pieces.

- gradsum carries the calls, instead of encrypting NCCL's sockets. A network plugin would omit Gloo,
  and could not be tested without GPUs. But tensors pass through host memory, which a CUDA graph
  cannot hold.
- A call that cannot be carried is refused, since a fallback would leak without notice.
- A collective on GPUs blocks its caller, unless it is asynchronous and needs no NCCL within the
  machine. The reason is that no stream may wait for the host, and that only the program's threads
  launch NCCL calls.
- Whoever waits for a transfer advances it, so a blocking call needs no switch between threads.
  Asynchronous calls need a thread of their group.
- A reduction of up to 64 KiB goes whole to every machine, since hops cost more than bytes there.
- Barriers have no payload, so they stay on Gloo or NCCL. They are not authenticated.
"""
