"""``--verify``: checks the results of the first steps against the script's own backend.

1. Before a carried call starts, its input is sampled on the caller's stream. Gloo or NCCL sums the
   samples of all ranks, in an asynchronous all-reduce. For a gather, each rank fills only its own
   row of that all-reduce, with bytes (group.py).
2. The result is sampled where and when the caller gets it. For a late sum of FSDP2, those are the
   gradients, once they have been written (samples.py).
3. Both are compared on the host, whenever they have arrived there (values.py). One line reports the
   outcome of all ranks (job.py).

The backend thus gets a call wherever it would get one under torchrun, so the ranks need no other
common point. Each rank starts that call before the carried one. Once a carried call has ended, all
ranks have therefore sent their samples, and a rank can wait for them without a deadlock.

Until the job ends, neither the host nor a stream waits for the backend. Such a wait would take away
the overlap that is to be checked, and could hide a wait that gradsum lacks.

Samples are a strided slice, with a new offset and stride for each call. Indices would need a copy
to the device, and generators on different GPUs may disagree. The backend sums the samples in
float64, so its own rounding hardly counts, and it cannot overflow where gradsum does not.
"""
