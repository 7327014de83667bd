"""The commands of the systemd units, run against a notify socket of the test."""

from __future__ import annotations

import signal
from pathlib import Path

from gradsum.deploy.service.queries import ask
from gradsum.proto.transport.keys import Keys, generate
from gradsum.settings.table import options
from tests.support import service_unit
from tests.support.held_port import held_port
from tests.support.notify_socket import NotifySocket
from tests.support.polling import until
from tests.support.processes import Processes

COORDINATOR, SERVER = "gradsum-coordinator.service", "gradsum-server@.service"


def test_the_units_name_settings_that_exist() -> None:
    known = {option.variable for option in options()}
    assert service_unit.environment("", Path()).keys() <= known
    assert service_unit.values("gradsum-table-server@.service", "Type") == ["notify"]
    for unit in (COORDINATOR, SERVER):
        assert service_unit.values(unit, "Type") == ["notify"]
        assert service_unit.values(unit, "Environment") == ["GRADSUM_FLIGHT=%L/gradsum"]


def test_the_units_commands_start_a_service_that_resumes(
    processes: Processes, tmp_path: Path
) -> None:
    generate(tmp_path / "keys")
    (tmp_path / "state/gradsum").mkdir(parents=True)  # StateDirectory=
    with held_port() as port:
        _play(processes, f"127.0.0.1:{port}", tmp_path)


def _play(processes: Processes, address: str, folder: Path) -> None:
    env = service_unit.environment(address, folder / "keys")
    manager = NotifySocket(folder / "notify")
    env["NOTIFY_SOCKET"] = manager.name

    def start(unit: str) -> None:
        running.append(processes.spawn(service_unit.command(unit, env, folder / "state"), **env))
        manager.wait_for("READY=1")

    def has_server() -> bool:
        return bool(ask(address, 60.0, Keys(folder / "keys", "admin"))["service"]["pool"])

    running = []
    start(COORDINATOR)
    start(SERVER)
    until(has_server, 60.0, "the server registers")
    coordinator = running.pop(0)
    coordinator.send_signal(signal.SIGTERM)
    assert coordinator.finish()[0] == 0
    start(COORDINATOR)
    until(has_server, 60.0, "the server registers")
    for process in running:
        process.send_signal(signal.SIGTERM)
        assert process.finish()[0] == 0
    manager.close()
