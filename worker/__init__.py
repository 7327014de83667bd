"""The client inside a training process, from the top down.

- ``horovod`` and ``huggingface``: Horovod's interface, and the elastic Trainer.
- ``public``: the functions and classes behind ``import gradsum``.
- ``freezing``, ``embeddings``, ``model_parallel``, ``elastic``, ``data_parallel``: the features.
- ``steps``: optimizer steps, as all features see them.
- ``session``: this process's membership of the job, as training threads see it.
- ``exchange``: messages from worker to worker, over sockets of its own.
- ``calls``: operations that all ranks call together, such as push_pull and broadcast.
- ``network``: the I/O thread with its sockets to the coordinator and the servers, and the
  connections to table servers, which the training thread uses itself.
- ``tensors``: tensors as bytes.
- ``features``: the registry of a job's features, and their conflicts.
- ``interfaces`` and ``hang_notes``: what the packages above know of the session and of a hang.
- ``compat``: patches and private names of other libraries.
- ``polling``: the loop that waits for a device or a store.
- ``protocol``: the protocol's state, without I/O.
"""
