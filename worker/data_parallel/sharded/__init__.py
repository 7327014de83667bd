"""The all-gathers and reduce-scatters of sharded training, for the setting ``collectives``.

Servers could not reduce what a gather must receive, so these calls use the exchange. They see only
buffers, so they know no framework and patch nothing.

A rank exchanges pieces only with its *counterparts*, the ranks at its position on the other
machines. NCCL or Gloo does the part within a machine. So one copy crosses each link and each bus,
and a machine caches the model once. The owner of a shard sends each piece as its difference from
the most similar one that the receivers have cached (cache.py).

- The cache holds pieces of at most 1 MiB, and not shards. One gather may be the whole model, and
  exceed both the cache and the staging memory.
- A piece is cached only once it has recurred, since saves, exports and activations would multiply
  the cache. So weights are sent whole at least twice.
- A full cache does not evict its oldest piece. Layers are visited in a cycle, so that would miss
  every time. In return, a new model is sent whole three times before it displaces the old one.
- An owner counts its copies of the counterparts' pieces against its own budget. They do the same,
  so nothing is negotiated. A rank whose groups have different counterparts may exceed its budget by
  the pieces in flight.
- The calling thread launches all kernels and copies of a call, so NCCL keeps the program's order,
  and no stream waits for the host. Meanwhile it launches none of the model's kernels.
- All reduce-scatters of GPUs run in the background, even if their callers wait. A hook or an alias
  may exist on one rank only, so ranks cannot agree on which calls block.
- Reduce-scatters pause while a gather advances (priority.py). A stalled gather releases them, since
  its peer may be waiting for one of them.
- Within a machine, a mean is scaled by a power of two, and the owner applies the rest. The
  machine's sum then cannot overflow, and its low bits stay empty. As with NCCL, the smallest
  numbers of float16 lose bits.
- On CPUs, each group has a thread, so ranks may start calls on several groups in different orders.
  A cycle of waits then proves no deadlock, so a missing call fails only at the timeout.
"""
