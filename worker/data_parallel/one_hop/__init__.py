"""All-reduces in one hop: each rank sends its whole tensor to the others, and adds locally.

All ranks add in the order of the ranks, so they get the same bits, and those that a server would.

- The path follows from the size and the machines alone (limits.py), since all ranks must choose
  alike without a message. The limit suits 1 Gbit/s, and is too low for faster links.
- Sums are paired by their group, dtype and length (matching.py). A mismatch therefore shows only as
  a stall, which the stall monitor explains.
- A large sum waits for the other rank's announcement, so no rank keeps pieces for a call that it
  has not made. That costs a late rank one round trip.
- From a device, only sums of up to 64 KiB share the connection of announcements. The backward pass
  waits for small sums, such as SyncBatchNorm's, which must not queue behind a bucket's shard.
- A rank in ``gradsum.join()`` answers each announcement as absent, since the others cannot know of
  it in time to choose the servers.
"""
