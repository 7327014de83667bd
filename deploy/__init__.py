"""The ``gradsum`` command, which starts and inspects the processes of a job."""
