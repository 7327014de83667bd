"""The client inside a training process, from the top down.

- ``public``: the functions and classes behind ``import gradsum``.
- ``freezing``, ``embeddings``, ``model_parallel``, ``checkpoint``, ``data_parallel``: the features.
- ``steps``: optimizer steps, as all features see them.
- ``session``: this process's membership of the job, as training threads see it.
- ``exchange``: messages from worker to worker.
- ``calls``: operations that all ranks call together, such as push_pull and broadcast.
- ``network``: the I/O thread, which owns every socket.
- ``tensors``: tensors as bytes.
- ``compat``: patches and private names of other libraries.
- ``polling``: the loop that waits for a device or a store.
- ``protocol``: the protocol's state, without I/O.
"""
