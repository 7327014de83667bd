"""TCP keepalive on the sockets of Gloo and of torch's store, and on no others."""

import os
import socket
from datetime import timedelta

import pytest
import torch.distributed as dist

from gradsum.system import native_sockets
from gradsum.worker.exchange import gloo, gloo_errors

TIMEOUT = timedelta(seconds=60)


def read_options(port):
    """Return (keepalive, seconds of outage, blocking) for the connected sockets of a port."""
    found = {}
    for each, _ in native_sockets._list_sockets():
        try:
            ends = each.getsockname()[1], each.getpeername()[1]
        except OSError:
            continue
        if port in ends:
            found["accepted" if ends[0] == port else "client"] = (
                each.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE),
                each.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) // 1000,
                os.get_blocking(each.fileno()),
            )
    return found


def test_the_sockets_of_the_script_are_left_alone():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)), server.accept()[0]:
            socket.setdefaulttimeout(5)
            try:
                native_sockets.keep_gloo_alive()
            finally:
                socket.setdefaulttimeout(None)
            assert read_options(port) == {"accepted": (0, 0, True), "client": (0, 0, True)}


def test_either_end_of_the_store_is_kept_alive_and_outlasts_outages():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    store.num_keys()  # old torch returns before the server has accepted the connection
    native_sockets.keep_store_clients_alive(store.port)
    native_sockets.keep_store_alive(store.port)
    found = read_options(store.port)
    assert (found["client"], found["accepted"][:2]) == ((1, 3600, True), (1, 86400))
    assert store.add("key", 2) == 2


@pytest.mark.parametrize("error", ["Connect timeout [none]", "a rank is late"])
def test_the_accepting_end_of_gloo_names_its_address(monkeypatch, error):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    gloo.connect(store := dist.HashStore(), 0, 1, TIMEOUT)
    with pytest.raises(RuntimeError) as caught, gloo_errors.explain_failures(store, 0, 2):
        raise RuntimeError(error)
    text = f"Gloo on {socket.gethostname()} has waited at 127.0.0.1:"
    assert str(caught.value).startswith(text if "timeout" in error else error)
