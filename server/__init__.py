"""The summation server: CPU processes that add the tensors that workers push.

``reduce`` does the arithmetic, ``protocol`` holds the state machines, ``network`` connects them to
sockets, ``relay`` sums the workers of one machine, and ``daemon`` and ``agent`` manage the
processes. Start with protocol/rounds.py, which is BytePS's algorithm.

In ``protocol`` and ``network``, as in the manual, a *shard* is a part of a model, a tensor or a
table. What ``--shards`` starts are *server processes* and *relay processes*. Only the code that
handles that flag, and the plan's fields for it, use the flag's word for them.
"""
