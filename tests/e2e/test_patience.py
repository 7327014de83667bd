"""What real daemons promise and do while a member cannot reach the coordinator (E17a)."""

import shutil

import pytest

from gradsum.proto.address import parse_address
from gradsum.proto.control import EndingReport, Heartbeat, HeartbeatReply, Welcome
from gradsum.proto.plans import PlanAck, PlanMessage
from gradsum.proto.shm.segment import machine
from gradsum.proto.transport.keys import generate
from gradsum.proto.transport.sockets import CONTROL_LIMIT, connect_dealer, new_context
from tests.scheduler.driver import hello
from tests.scheduler.peer import Peer
from tests.support.daemons import START, Daemons
from tests.support.polling import until


@pytest.fixture
def daemons(tmp_path):
    started = Daemons(tmp_path)
    yield started
    started.close()


@pytest.fixture
def connect(daemons):
    context, peers = new_context(), []

    def open_peer():
        address = parse_address(daemons.address)
        peers.append(Peer(connect_dealer(context, address, max_message=CONTROL_LIMIT)))
        return peers[-1]

    yield open_peer
    context.destroy(linger=0)


@pytest.mark.parametrize("options", [(), ("--jobs", "2")])
@pytest.mark.parametrize(("place", "patience"), [("elsewhere", 1800.0), (machine(), 0.0)])
def test_e17a_only_a_job_on_other_machines_is_promised_patience(
    daemons, connect, options, place, patience
):
    daemons.start(1, 0, 1, *options)
    server, worker = connect(), connect()
    server.send(hello("server", machine=place))
    worker.send(hello("worker", 0, world=1, machine=place))
    token = worker.want(Welcome).token
    server.send(PlanAck(server.want(PlanMessage).epoch))
    worker.want(PlanMessage)
    worker.send(Heartbeat(token, 0, 0, 0, b"", 0.0, {}))
    assert worker.want(HeartbeatReply).patience == patience
    if patience:
        launcher = connect()
        launcher.send(EndingReport("a", "host", "job", ""))
        assert launcher.want(HeartbeatReply).patience == patience


@pytest.mark.long
def test_a_server_whose_key_a_restarted_coordinator_refuses_says_so_and_returns(daemons, tmp_path):
    keys, own = tmp_path / "keys", tmp_path / "own"
    generate(keys)
    shutil.copytree(keys, own)
    options = ("--workers", "1", "--servers", "1", "--keys", str(keys))
    daemons.start_coordinator(*options)
    server = daemons.add_server("--keys", str(own))
    daemons.coordinator.kill_group()
    until(lambda: not daemons.coordinator.running, START, "the coordinator's exit")
    (keys / "allowed/server.public").rename(keys / "allowed/server-other.removed")
    generate(tmp_path / "other")
    shutil.copy(tmp_path / "other/allowed/server.public", keys / "allowed/server-other.public")
    daemons.start_coordinator(*options, bind=daemons.address)
    server.wait_for_log("does not accept the key", START)
    shutil.copy(own / "allowed/server.public", keys / "allowed")
    daemons.coordinator.wait_for_log("is registered", START)
    assert server.stop() == 0
