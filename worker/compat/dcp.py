"""Private names in the index of torch.distributed.checkpoint (DCP), which is slow to import."""

from typing import Final

from torch.distributed.checkpoint import filesystem

from gradsum.worker.compat.missing import resolve_private

StorageInfo = resolve_private(lambda: filesystem._StorageInfo)
STORAGE_INFO_NAME: Final = (filesystem.__name__, "_StorageInfo")
PICKLED_NAMES: Final = (
    ("torch.serialization", "_get_layout"),
    (StorageInfo.__module__, StorageInfo.__name__),
)
