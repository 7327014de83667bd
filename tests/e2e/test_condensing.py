"""Each connection condenses as far as both of its ends allow, and the sums are the same."""

import json
import os
import sys
from contextlib import closing

import pytest

from gradsum.deploy.service.queries import ask
from gradsum.proto.condensing import EVERYTHING as ALL
from gradsum.proto.condensing import NOTHING, ZERO_ROWS
from gradsum.proto.transport.keys import generate, keys_of
from tests.e2e import condensing_worker
from tests.kernels.payloads import needs_kernels
from tests.support import ROOT
from tests.support.daemons import START, Daemons
from tests.support.polling import until

pytestmark = needs_kernels

NO_EXTENSION = 'import sys; sys.modules["gradsum.proto.kernels._native"] = None'
FRACTIONS = {NOTHING: (1.0, 1.0), ZERO_ROWS: (0.5, 0.51), ALL: (0.15, 0.27)}
"""The least and the most that remains of the workers' payloads, by level."""


def run_job(folder, levels, protection, *, is_relayed=False):
    """Return the counters of both ranks and of the server. levels: by the name of a process."""
    (folder / "site").mkdir()
    (folder / "site/sitecustomize.py").write_text(NO_EXTENSION)
    path = os.pathsep.join(map(str, (ROOT / "src", ROOT)))
    variables = {
        NOTHING: {"GRADSUM_CONDENSE": "false"},
        ZERO_ROWS: {"PYTHONPATH": f"{folder / 'site'}{os.pathsep}{path}"},
        ALL: {},
    }
    env = {"GRADSUM_TRANSPORT": "tcp", "GRADSUM_HEARTBEAT": "0.2", "PYTHONPATH": path}
    keys = str(folder / "keys") if protection == "keys" else None
    if keys:
        generate(folder / "keys")
    env |= {"GRADSUM_KEYS": keys} if keys else {"GRADSUM_CHECKSUM": "1"}
    env |= {"GRADSUM_LOCAL": "relay"} if is_relayed else {}

    def start(name, *words, **more):
        more |= variables[levels.get(name, ALL)] | {"GRADSUM_COORDINATOR": daemons.address}
        return daemons.spawn([sys.executable, *words], **more)

    def read_server():
        (server,) = ask(daemons.address, 20.0, keys_of(settings, "worker"))["servers"]
        counters.update(server["info"])
        least = condensing_worker.NBYTES * (1 if is_relayed else 2)
        return min(counters.get(f"bytes_{way}_plain", 0) for way in ("in", "out")) >= least

    with closing(Daemons(folder, **env)) as daemons:
        daemons.start(2, 0, 1)
        settings, counters = daemons.settings(0, 2, keys=keys), {}
        daemons.servers.append(start("server", "-m", "gradsum", "server"))
        if is_relayed:
            daemons.servers.append(start("relay", "-m", "gradsum", "server", "--relay"))
        for server in daemons.servers:
            server.wait_for_log(" ready on ", START)
        words = condensing_worker.__file__, str(folder / "end")
        ranks = [start(f"rank {rank}", *words, RANK=rank, WORLD_SIZE="2") for rank in "01"]
        until(lambda: all("}" in r.out or not r.running for r in ranks), 2 * START, "the sums")
        assert all(rank.running for rank in ranks), [rank.err for rank in ranks]
        until(read_server, START, "the server reports all bytes")
        (folder / "end").touch()
        assert [rank.wait(START) for rank in ranks] == [0, 0]
        assert not daemons.complaints()
    return *(json.loads(rank.out) for rank in ranks), counters


def check_levels(counters, *levels):
    """Check both directions of a process whose connections have these levels."""
    least, most = (sum(FRACTIONS[each][end] for each in levels) / len(levels) for end in (0, 1))
    for name in ("pushed", "pulled") if "pushed" in counters else ("bytes_in", "bytes_out"):
        assert counters[f"{name}_shared"] == 0
        assert least <= counters[name] / counters[f"{name}_plain"] <= most, (name, counters)


@pytest.mark.parametrize(
    ("limited", "level", "protection"),
    [
        ("rank 1", ZERO_ROWS, "keys"),
        ("server", ZERO_ROWS, "checksum"),
        ("rank 1", NOTHING, "checksum"),
        ("server", NOTHING, "keys"),
    ],
)
def test_a_connection_has_the_lower_level_of_its_ends(tmp_path, limited, level, protection):
    first, second, server = run_job(tmp_path, {limited: level}, protection)
    other = level if limited == "server" else ALL
    check_levels(first, other)
    check_levels(second, level)
    check_levels(server, other, level)


@pytest.mark.parametrize(
    ("levels", "of_ranks", "upstream"),
    [
        ({}, (ALL, ALL), ALL),
        ({"rank 1": NOTHING}, (ALL, NOTHING), NOTHING),
        ({"server": NOTHING}, (ALL, ALL), NOTHING),
        pytest.param({"relay": NOTHING}, (NOTHING, NOTHING), NOTHING, marks=pytest.mark.long),
        pytest.param({"relay": ZERO_ROWS}, (ZERO_ROWS,) * 2, ZERO_ROWS, marks=pytest.mark.long),
    ],
)
def test_a_relay_condenses_only_if_all_of_its_workers_allow_it(
    tmp_path, levels, of_ranks, upstream
):
    *ranks, server = run_job(tmp_path, levels, "keys", is_relayed=True)
    for counters, level in zip(ranks, of_ranks, strict=True):
        check_levels(counters, level)
    check_levels(server, upstream)
