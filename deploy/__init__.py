"""The ``gradsum`` command, which starts and inspects the processes of a job.

- ``cli``: the command line.
- ``run`` and ``launch``: the two launchers. ``failover`` and ``hosts`` are their options.
- ``files`` and ``ray_service``: templates for other platforms, and the service as actors of Ray.
- ``inspect``: the commands that look at a service or a machine.
- ``plan``: the estimate of a job's speed.
- ``service``: what both launchers use.
"""
