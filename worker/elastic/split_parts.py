"""The parts of a State that are split over the ranks, as in a pipeline or with sharded experts.

No rank has all of such a part, so a handover leaves it out. Each of its tensors is broadcast among
the ranks that hold it instead.
"""

from __future__ import annotations

from gradsum.errors import UsageError
from gradsum.worker.calls import broadcast
from gradsum.worker.calls.client import Client
from gradsum.worker.steps.parts import Parts
from gradsum.worker.steps.split_state import find_split_state


def list_split_parts(client: Client, parts: Parts) -> list[str]:
    """Return the names of the split parts. Collective.

    Raises:
        UsageError: If another part holds a copy of a split tensor.
    """
    split = [name for name in parts.trained if client.is_split(parts.list_tensors(name))]
    if client.split:
        kept = parts.list_sharded() + split
        sent = {name: parts.save_shared(name) for name in parts if name not in kept}
        if label := find_split_state(sent):
            raise UsageError(
                f"State would overwrite each rank's copy of the split tensor {label!r} with "
                "that of one rank",
                hint="keep copies, such as a moving average, in copy.deepcopy(model)",
            )
    return split


def align_split_parts(client: Client, parts: Parts, names: list[str], root: int) -> None:
    """Give each tensor's holders the values of ``root``, or else of the lowest. Collective."""
    for name in names:
        if name in parts.modules:
            broadcast.parameters(client, parts.save_part(name), root, f"{name}.")
        else:
            broadcast.optimizer_state(client, parts[name], root)
