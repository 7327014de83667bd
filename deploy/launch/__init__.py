"""``gradsum launch``: starts and supervises the processes of one machine.

Workers cannot tell whether the final model was saved, since that may happen in a wrapper, or after
they have left the job. The launchers of an elastic job therefore report the ends of their commands
to the coordinator (leader_wait.py). They wait for all commands, and not for a known leader, because
another rank may still take over.
"""
