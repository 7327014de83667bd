"""Runs a server or a worker, and prints its Python calls for each slice, by function.

All threads count, libraries too, from the end of the first round on.
"""

import json
import sys
import threading
from collections import Counter

SLICE, SLICES, ROUNDS = 64 << 10, 512, 4


def count_calls(marker):
    """Count from the last slice of the first round to the last slice of a later one.

    No rank begins a round before the last slice of the previous one, so exactly ``ROUNDS`` rounds
    are counted, however far one rank is ahead of the other.

    Args:
        marker: A function that is called once for each slice.
    """
    calls, slices = Counter(), 0

    def count(frame, event, _):
        nonlocal slices
        name = frame.f_code.co_qualname
        slices += name == marker
        if SLICES <= slices < (ROUNDS + 1) * SLICES:
            calls[name] += 1 / (ROUNDS * SLICES)

    threading.settrace(count)
    sys.settrace(count)
    return calls


def serve():
    from gradsum.deploy.cli import entry_point as cli
    from gradsum.server import daemon  # noqa: F401 (imports are slow while they are counted)

    calls = count_calls("Slot.complete")
    assert cli.main(sys.argv[1:]) == 0
    return calls


def work():
    import torch

    import gradsum

    init, push_pull = gradsum.init, gradsum.push_pull
    calls = count_calls("Receiver.receive_sum")
    init()
    for _ in range(ROUNDS + 2):
        tensor = torch.full((SLICES * SLICE // 4,), gradsum.rank() + 1.0)
        assert (push_pull(tensor, name="counted") == 1.5).all()
    gradsum.shutdown()
    return calls


if __name__ == "__main__":
    print(json.dumps(dict((serve if sys.argv[1:] else work)().most_common())))
