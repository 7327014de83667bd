"""The multi-job service: concurrent jobs on one coordinator, each with its own core.

A server's agent forks a process for each job, and further ones only when the coordinator asks for
them, so an idle machine runs two processes. The jobs share a server's link by weighted fair
queuing, since TCP alone favors the jobs that have more workers. job_memory.py checks a job's
tensors against what the others hold.
"""
