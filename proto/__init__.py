"""The wire protocol: data frames, control messages, dtypes and limits.

docs/internals/wire.md specifies it. Only transport/, http/ and shm/ perform I/O.
"""
