"""What differs between Pythons, processors and hosts, imitated in this one."""

import fcntl
import logging
import os
import socket
import sys

import pytest
import zmq

from gradsum.errors import ConfigError
from gradsum.proto import ciphers, kernels
from gradsum.proto.shm import shared_memory
from gradsum.proto.shm.shared_memory import SharedMemory
from gradsum.proto.transport import sockets
from gradsum.proto.transport.dialer import Dialer
from gradsum.proto.transport.listeners import Listeners
from gradsum.proto.transport.name_lookup import NameLookup
from gradsum.proto.transport.poller import Poller
from gradsum.settings.table import Settings
from tests.support.daemons import running
from tests.support.launch import run
from tests.support.polling import until

FORK = """
import os, socket
from gradsum.proto.address import Address
from gradsum.proto.transport.fork_safety import close_in_forked_children
own, _ = socket.socketpair()
socket.setdefaulttimeout(600)
close_in_forked_children(os, Address("127.0.0.1", 1))
if not os.fork():
    os._exit(0)
os.wait()
print(os.get_blocking(own.fileno()))
"""


@pytest.fixture
def memories():
    pair = SharedMemory(True), SharedMemory(True)
    yield pair
    for each in pair:
        each.close()


@pytest.fixture
def warnings(monkeypatch):
    found = []
    monkeypatch.setattr(logging.Logger, "warning", lambda _, text, *args: found.append(text % args))
    return found


def test_memory_is_shared_by_a_python_without_memfd(monkeypatch, memories, warnings):
    for module, parts in (os, ("memfd_", "MFD_")), (fcntl, ("SEAL",)):
        for name in [each for each in dir(module) if any(part in each for part in parts)]:
            monkeypatch.delattr(module, name)
    worker, server = memories
    assert server.accept(0, *worker.offer()) == os.getpid()
    _block, place = worker.copy(b"payload")
    assert server.read(0, place, 7) == b"payload" and not warnings


@pytest.mark.parametrize("cause", ["another user", "another PID namespace", "another host"])
def test_a_local_peer_without_shared_memory_is_named_once(cause, monkeypatch, memories, warnings):
    worker, server = memories
    home, probe = worker.offer()
    home = {"another PID namespace": home + "0", "another host": "0" + home}.get(cause, home)
    monkeypatch.setattr(os, "getuid", lambda: -1)
    assert [server.accept(rank, home, probe) for rank in (3, 4)] == [None, None]
    named = ["rank 3" in each and cause in each for each in warnings]
    assert named == ([] if cause == "another host" else [True])


def test_a_host_without_proc_is_told_unless_it_asks_for_tcp(monkeypatch, warnings):
    monkeypatch.setattr(shared_memory, "home", str)
    assert SharedMemory(False).offer() == SharedMemory(True).offer() == ("", b"")
    assert ["mount /proc" in each for each in warnings] == [True]


def test_workers_and_servers_say_once_that_the_extension_is_missing(tmp_path):
    site = 'import sys; sys.modules["gradsum.proto.kernels._native"] = None'
    (tmp_path / "sitecustomize.py").write_text(site)
    script = "import gradsum; gradsum.init(); gradsum.shutdown()"
    with running(tmp_path, 1, 0, 1, env={"PYTHONPATH": str(tmp_path)}) as job:
        words = ["-m", "gradsum", "server", "--coordinator", job.address]
        server = job.spawn([sys.executable, "-B", *words])
        place = {"GRADSUM_COORDINATOR": job.address, "RANK": "0", "WORLD_SIZE": "1"}
        worker = job.spawn([sys.executable, "-c", script], **place)
        assert worker.finish(200)[0] == 0
        for each in worker, server:
            assert each.tail.count("was not built; install a C compiler") == 1


def test_aegis_is_not_loaded_without_avx(monkeypatch):
    monkeypatch.setattr(kernels, "native", None)
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    monkeypatch.setattr("numpy._core._multiarray_umath.__cpu_features__", {"AVX": False})
    monkeypatch.setattr(ciphers, "load_aegis", ciphers.load_aegis.__wrapped__)
    assert ciphers.list_ciphers("auto") == ("aes-gcm",)
    with pytest.raises(ConfigError, match="processor with AVX"):
        ciphers.list_ciphers("aegis")


def test_a_fork_leaves_sockets_blocking_under_a_default_timeout():
    assert run([sys.executable, "-c", FORK]).stdout == "True\n"


@pytest.mark.parametrize("seconds", [36_000, 1e12])
def test_any_heartbeat_interval_gives_working_sockets(seconds):
    options = {"max_message": 1000, "heartbeat": seconds}
    with sockets.new_context() as context:
        router, address = sockets.bind_router(context, "127.0.0.1", 0, **options)
        with router, sockets.connect_dealer(context, address, **options) as dealer:
            dealer.send(b"hello")
            assert router.poll(30_000) and router.recv_multipart()[1] == b"hello"


def test_a_handshake_may_take_the_connect_timeout(monkeypatch):
    listeners = Listeners(Settings(connect_timeout=90), None, None)
    guard, poller = listeners.guard, Poller()
    dialer = Dialer(listeners.data_context, poller, None, NameLookup())
    watch = guard.watch
    monkeypatch.setattr(guard, "watch", lambda descriptor, _: watch(descriptor, 0))
    try:
        with socket.create_connection(listeners.data_address, 30) as slow:
            until(lambda: listeners.take_closed() or guard.due < 1, 30, lambda: "a connection")
            guard.check(89)
            assert guard.due < 90  # still watched
            guard.check(90)
            assert len(b"".join(iter(lambda: slow.recv(64), b""))) <= 10  # a greeting, and the end
        pipe = dialer.dial_data(listeners.data_address, b"ticket")
        assert listeners.data.getsockopt(zmq.HANDSHAKE_IVL) == 90_000
        assert pipe.socket.getsockopt(zmq.HANDSHAKE_IVL) == 0
    finally:
        dialer.close()
        poller.close()
        listeners.close()
