"""``gradsum run``: torchrun, with a service beside its workers."""
