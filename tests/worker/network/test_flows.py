"""The number of data connections with ``connections=auto``."""

from types import SimpleNamespace

import pytest

from gradsum.deploy.cli import arguments
from gradsum.proto.plans import ServerInfo
from gradsum.worker.network import flows


@pytest.mark.parametrize(
    "threads, each, servers, files, expected",
    [
        ("", "", 1, 4096, 4),
        ("1", "1", 2, 4096, 2),
        ("4", "4", 2, 4096, 8),
        ("4", "4", 3, 4096, 6),
        ("8", "", 1, 4096, 8),
        ("-2", "many", 1, 4096, 4),
        ("8", "8", 1, 4096, 16),
        ("100", "100", 16, 4096, 4),
        ("8", "8", 4, 256, 7),
        ("8", "8", 100, 256, 1),
    ],
)
def test_auto_follows_the_sockets_of_nccl(monkeypatch, threads, each, servers, files, expected):
    monkeypatch.setattr(flows.machine_limits, "cores", lambda: 64)
    monkeypatch.setattr(flows.open_files, "allowed", lambda: files)
    env = {"NCCL_SOCKET_NTHREADS": threads, "NCCL_NSOCKS_PERTHREAD": each}
    assert flows.choose_connections(servers, flows.count_nccl_sockets(env)) == expected


@pytest.mark.parametrize(
    "weights, is_wide, expected",
    [
        ([0.2, 0.2, 0.2, 0.4], False, [1, 1, 1, 2]),
        ([0, 0, 0, 0, 0.5, 0.5], False, [1, 1, 1, 1, 2, 2]),
        ([0.25 + 1e-12] * 4, False, [1] * 4),
        ([0.05] * 8 + [0.3, 0.3], True, [1] * 8 + [4, 4]),
    ],
)
def test_connections_follow_the_shares(monkeypatch, weights, is_wide, expected):
    monkeypatch.setattr(flows.machine_limits, "cores", lambda: 64)
    servers = [ServerInfo(n, n + 1, "", "", weight) for n, weight in enumerate(weights)]
    message = SimpleNamespace(machines=())
    plan = SimpleNamespace(
        servers=servers, alive=range(len(servers)), is_wide=is_wide, message=message
    )
    parts = flows.list_parts(plan, local_size=4)
    assert [flows.choose_connections(len(servers), 1, part) for part in parts] == expected


def test_the_file_of_nccl_counts_after_its_variables(tmp_path):
    (path := tmp_path / "nccl.conf").write_text("NCCL_SOCKET_NTHREADS=2\nNCCL_NSOCKS_PERTHREAD=8\n")
    env = {"NCCL_CONF_FILE": str(path)}
    assert flows.count_nccl_sockets(env) == 16
    assert flows.count_nccl_sockets(env | {"NCCL_SOCKET_NTHREADS": "3"}) == 24


@pytest.mark.parametrize("command", ["run", "launch"])
def test_the_launchers_have_a_flag(command):
    assert int(arguments.parse([command, "--connections", "8", "train.py"]).connections) == 8
