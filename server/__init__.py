"""The summation server: CPU processes that add the tensors that workers push.

``reduce`` does the arithmetic, ``protocol`` holds the state machines, ``network`` connects them to
sockets, ``relay`` sums the workers of one machine, and ``daemon`` and ``agent`` manage the
processes.
"""
