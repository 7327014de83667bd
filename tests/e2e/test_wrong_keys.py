"""Every kind of process names refused keys long before its timeout, and doctor accepts any role."""

import shutil

import pytest

from gradsum.config import load
from gradsum.deploy.inspect import doctor
from gradsum.proto.address import parse_address
from gradsum.proto.control import StatusQuery
from gradsum.proto.transport.client import KeysRefused, request
from gradsum.proto.transport.keys import Keys, generate
from tests.support.daemons import START, Daemons

CAUSES = {
    "": "it requires keys",
    "other": "does not prove the key",
    "new": "does not accept the key",
}


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    folder = tmp_path_factory.mktemp("service")
    for name in ("keys", "other", "new"):
        generate(folder / name)
    shutil.copy(folder / "keys/allowed/coordinator.public", folder / "new/allowed")
    daemons = Daemons(folder, GRADSUM_CONNECT_TIMEOUT="3600")
    try:
        yield daemons.start(1, 0, 1, "--keys", str(folder / "keys"), "--jobs", "2")
    finally:
        daemons.close()


@pytest.mark.parametrize("name", CAUSES)
def test_a_request_does_not_wait_for_its_timeout(service, name):
    keys = Keys(service.folder / name, "admin") if name else None
    with pytest.raises(KeysRefused, match=CAUSES[name]):
        request(parse_address(service.address), StatusQuery(1), 3600.0, keys)


@pytest.mark.parametrize(
    ("command", "name"), [("worker", "other"), ("server --relay", ""), ("table-server", "other")]
)
def test_a_member_names_the_key(service, command, name):
    env = {"GRADSUM_KEYS": str(service.folder / name)} if name else {}
    if command == "worker":
        process = service.worker(0, 1, **env)
    else:
        process = service.gradsum(*command.split(), "--coordinator", service.address, **env)
    process.wait_for_log(CAUSES[name], START)
    process.kill_group()


def test_a_server_joins_once_its_key_is_allowed(service):
    keys = service.folder / "new"
    server = service.gradsum("server", "--coordinator", service.address, "--keys", str(keys))
    server.wait_for_log(CAUSES["new"], START)
    shutil.copy(keys / "allowed/server.public", service.folder / "keys/allowed/server-new.public")
    server.wait_for_log("INFO", START)
    assert server.stop() == 0


@pytest.mark.parametrize(
    ("name", "role", "level"),
    [("keys", "worker", "ok"), ("keys", "server", "ok"), ("other", "worker", "fail")],
)
def test_doctor_uses_the_key_of_its_machine(service, tmp_path, name, role, level):
    shutil.copytree(service.folder / name / "allowed", tmp_path / "allowed")
    shutil.copy(service.folder / name / f"{role}.secret", tmp_path)
    settings = load({"coordinator": service.address, "keys": str(tmp_path)}, {})
    found = doctor.examine(doctor.CheckContext(settings, 2.0))
    assert [each.level for each in found if each.name == "coordinator"] == [level]
