"""Uses up the names for exact lengths, so that all later cases sum in parts."""

from gradsum.worker.calls import lengths
from gradsum.worker.session.global_session import default


def use_up_names():
    lengths.MAX_NAMES = 0  # the budget of GPU tensors begins with their first sum
    return {}


def count_parts():
    if default.client is None:  # under torchrun
        return 0
    _, table = default.client.session.read_plan()
    return sum("part float32" in spec.name for spec in table.since(0))
