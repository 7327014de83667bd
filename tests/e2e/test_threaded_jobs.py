"""Jobs whose slices are large enough for the payload threads of workers, relays and servers."""

from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from gradsum.proto.transport.keys import generate
from gradsum.worker.tensors.sinks import ArraySink
from tests.e2e.plain_worker import Plain, outcomes, spec
from tests.e2e.relays import add_relay
from tests.kernels.gradients import round_to_bfloat16
from tests.kernels.payloads import needs_kernels
from tests.support.daemons import START, Daemons

pytestmark = needs_kernels

RANKS, SIZE = 3, 1_500_003


def draw_gradient(rank, step):
    """Return numbers whose sum depends on the order, with rows of zeros and one infinity."""
    rng = np.random.default_rng((rank, step))
    values = rng.standard_normal(SIZE, "f4") * np.exp2(rng.integers(-12, 12, SIZE), dtype="f4")
    values[step * 100_000 : step * 130_000] = 0
    values[rng.integers(SIZE)] = np.inf
    return round_to_bfloat16(values) if step % 2 else values


def count_wakeups(pid):
    """Return how often each payload thread of a process has run."""
    tasks = Path(f"/proc/{pid}/task").iterdir()
    ours = [task for task in tasks if (task / "comm").read_text() == "gradsum-payload\n"]
    lines = [line for task in ours for line in (task / "status").read_text().splitlines()]
    return [int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt")]


@pytest.mark.parametrize(
    ("cipher", "transport", "is_relayed"),
    [("auto", "tcp", False), ("aes-gcm", "tcp", True), ("auto", "auto", True)],
)
def test_deterministic_sums_survive_resets_and_a_lost_server(
    tmp_path, cipher, transport, is_relayed
):
    generate(tmp_path / "keys")
    options = {
        "keys": str(tmp_path / "keys"),
        "cipher": cipher,
        "transport": transport,
        "local": "relay" if is_relayed else "off",
        "deterministic": "true",
        "slice_bytes": "1MiB",
        "payload_threads": "3",
    }
    env = {f"GRADSUM_{name.upper()}": value for name, value in options.items()}
    with closing(Daemons(tmp_path, **env)) as daemons, ExitStack() as stack:
        lost, *survivors = daemons.start(RANKS, 2).servers
        if is_relayed:
            survivors.append(add_relay(daemons))
            assert not count_wakeups(survivors[-1].pid), "an idle relay has no payload threads"
        settings = [daemons.settings(rank, RANKS, **options) for rank in range(RANKS)]
        job = outcomes(*(partial(Plain, each) for each in settings), limit=START)
        stack.callback(outcomes, *(plain.close for plain in job), limit=START)
        keys = [plain.register(spec("w", SIZE))[0] for plain in job]
        for step in range(1, 7):
            given = [draw_gradient(rank, step) for rank in range(RANKS)]
            expected = (given[0] + given[1] + given[2]) / np.float32(RANKS)
            handles = [
                plain.session.submit(key, step, own.data.cast("B"), ArraySink(own, True))
                for plain, key, own in zip(job, keys, given, strict=True)
            ]
            if step in (2, 3):
                job[step - 2].call_in_io_thread(job[step - 2].connections[-1].reset)
            if step == 5:
                lost.kill()
            for handle, own in zip(handles, given, strict=True):
                handle.wait(START)
                assert np.array_equal(own, expected), step
        for process in survivors:
            wakeups = count_wakeups(process.pid)
            assert len(wakeups) == 3
            assert sum(wakeups) > 6 or transport != "tcp"  # other parts can be taken back
            assert "Traceback" not in process.err and "authentication" not in process.err
