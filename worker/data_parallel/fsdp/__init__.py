"""Late sums: FSDP2's gradients are summed between machines while the backward pass continues.

The problem
-----------
After each layer's backward pass, FSDP2's function ``foreach_reduce`` starts a collective on a flat
buffer. It then divides the buffer, casts it, and stores each part as a gradient or adds it to one.
With NCCL these are kernels, which a stream orders behind the collective, so the host goes on to the
next layer. gradsum's sums arrive on the host, for which no stream can wait. The collective would
have to block, and the GPU would idle while the network works.

The idea
--------
The collective returns at once, with a buffer of negative zeros. Adding those changes no bit of any
number, so FSDP2 finishes its work without effect. When the sum arrives, gradsum does to it what
FSDP2 would have done: ``gradient = cast(sum / divisor)``, or ``gradient += cast(sum / divisor)``.
Until then each gradient is *guarded*: its first use waits for the sum. The end of the pass waits
for the rest. If FSDP2 only stores views of the buffer, an all-reduce needs no zeros, and simply
continues in their memory.

What is assumed, and how it is checked
--------------------------------------
None of this is promised by torch, so nothing is deferred until it has been checked on the user's
torch. A module's first sum blocks, and two checks run beside it:

- The *rehearsal* calls ``foreach_reduce`` again, with small stand-ins for the parameters, no
  communication, and made-up sums. It does so with sums that come at once and with late ones, and
  compares the bits. It needs no luck with the data, and covers accumulation before the script does.
- The *trial* computes what a late sum would have written into the real gradients, and compares a
  sample of each with what FSDP2 has stored.

1. The variables of ``foreach_reduce`` give the divisor, the parameters, their dtypes, and any hook,
   custom collective or further all-reduce. *Checked for every sum:* each of them must exist.
2. The parameters lie in the buffer in that order, each padded at its end. *Checked for every sum*
   by the buffer's length, and by values in the trial and the rehearsal.
3. A new gradient is ``cast(sum / divisor)``. *Checked* by the trial, and by the rehearsal also for
   zeros, subnormal and huge numbers, infinities and NaN.
4. That value is added to an existing gradient. *Checked* by the rehearsal.
5. Nothing else reads the buffer, and all of this happens on the collective's stream. *Checked* by
   the rehearsal, which refuses unknown arguments, and watches for operators that summarize a
   tensor or run on another stream. A copy that FSDP2 puts aside would go unnoticed.
6. FSDP2 calls a parameter's post-accumulate-grad hooks once it has stored the gradient, which is
   where gradsum learns its memory. *Checked for every sum*, together with the gradient's size,
   dtype and offset, and the number of writes to the buffer. A late sum that fails this raises.
7. A DTensor's values are reached only through its attributes, so a guard sees every use. *Checked*
   by the rehearsal, which reads a guarded gradient in several ways.
8. Reference counts reveal an alias of a gradient, which would bypass its guard. *Checked for every
   sum* that is added to one: the counts must equal those of a new tensor.
9. FSDP2 ends a pass by waiting for ``grad_offload_event``, in whose place gradsum puts its own
   wait. Nothing depends on that: the guards stay until a callback of the pass has waited too.

If a check fails, the module's sums block, and rank 0 logs why. Ranks need not agree on that,
because a sum that blocks sends the same messages as a late one.

The files
---------
- obstacles.py has the one function that decides whether a sum blocks.
- deferred_shards.py follows the backward passes, and waits for their sums.
- late_sums.py hands out the zeros and writes the gradients; guarded_gradients.py guards them.
- rehearsal.py and trial.py are the two checks.
- fsdp_hook.py is ``attach()`` for FSDP2, with accumulated_shards.py for nodes that join.

The private names of torch are spelled only in worker/compat/: in fsdp.py, and in fsdp_reduce.py for
``foreach_reduce``.
"""
