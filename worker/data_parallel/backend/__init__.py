"""The torch.distributed backend "gradsum".

Three engines run the calls of a group: NCCL or Gloo, the service and the exchange. Each call gets
one record (open_calls.py). If the group replaces NCCL, order.py keeps NCCL's order among them.

- The host waits for a sum, and no stream does. Otherwise a call that synchronizes the device while
  it holds the GIL would deadlock with gradsum's threads. The host's wait can deadlock too, if a
  script waits for another rank before it starts its sum.
- Adding a callback to a future blocks (callbacks.py), so a script's own hook has no overlap. Only
  DDP's reducer and torch's averaging hooks get a future without that wait.
- The sums of DDP and FSDP2 stay outside of the order, since their overlap depends on that. But
  their backward pass ends after the earlier calls, since a script may read those after it.
- A call through a wrapper of ``all_reduce`` is recognized, because all ranks must choose one path.
  It is never deferred, because the wrapper may read its sum. HSDP's sums then block, and the 16-bit
  hooks take the relay.
- An abort abandons the group's names and channels on this rank alone. Other ranks may abort much
  later, and must not get a sum that lacks this rank. Servers keep the unfinished rounds until the
  next planned epoch.
- ``split_group`` creates a group as ``new_group`` does, since a split of the backends would bypass
  the service. The new group shares no resources of NCCL with its parent.
- An asynchronous reduce-scatter blocks in ``get_future()``, since a callback may launch
  collectives. Its sums wait in pinned memory until a thread of the script uploads them. After a
  failed backward pass they are dropped, since a later upload would replace new gradients. A script
  that still wants them must call ``wait()``.
"""
