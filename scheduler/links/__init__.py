"""What is known about the links between machines: probes, their survey, and the report.

The job's own traffic cannot show which link is slow, because the window keeps all senders at the
same speed. A *probe* is therefore a timed transfer between a worker and a server on another
machine. A *survey* is a series of probes while training is paused, and a *check* is one while it
continues. coordinator/changes/share_controller.py decides when they run.

A survey first probes many pairs at once, to learn the usual rate. A machine counts as slow only if
it stays clearly below that rate with several partners. A slow link between two groups of machines
changes no share.

Probes miss a machine that is faster than all others, and a slow link that still saturates a
processor. A check competes with the job, so it can miss the recovery of a link that was only a
little slow.
"""
