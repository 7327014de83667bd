"""The cost of a slice, in Python calls of real processes over TCP."""

import json
import sys

from tests.e2e import counted
from tests.support.daemons import START, running

TURN_CALLS = 16  # of one turn of the event loop, apart from those of its slices
TURN_SLICES = 16


def count_calls(calls):
    """Return the calls for a slice, if each turn of the event loop serves TURN_SLICES slices.

    The slices that arrive together share a turn, so the number of turns depends on the machine.
    """
    turns = calls["NativePoller.poll"]
    return sum(calls.values()) - TURN_CALLS * (turns - 1 / TURN_SLICES)


def test_a_slice_costs_at_most_50_calls_in_a_worker_and_80_in_a_server(tmp_path):
    env = {"GRADSUM_TRANSPORT": "tcp", "GRADSUM_SLICE_BYTES": str(counted.SLICE)}
    with running(tmp_path, 2, 0, 1, env) as daemons:
        script = [sys.executable, counted.__file__]
        job = {"GRADSUM_COORDINATOR": daemons.address, "WORLD_SIZE": "2"}
        budgets = {daemons.spawn(script, RANK=rank, **job): 50 for rank in "01"}
        budgets[daemons.spawn([*script, "server", "--once"], **job)] = 80
        for process, budget in budgets.items():
            assert process.wait(2 * START) == 0, process.err
            calls = json.loads(process.out.splitlines()[-1])
            print(f"{process.name}: {count_calls(calls):.1f} calls for each slice")
            assert calls["Channel.decode"] == (2 if "server" in process.args else 1)
            assert count_calls(calls) <= budget, calls
