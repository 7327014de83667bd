"""A request without an answer names the key at fault, whichever side closes the connection."""

import socketserver
import threading
from contextlib import contextmanager, suppress

import pytest

from gradsum.errors import Unreachable
from gradsum.proto.address import Address
from gradsum.proto.control import StatusQuery
from gradsum.proto.transport.client import request
from gradsum.proto.transport.keys import Keys, generate
from tests.support.polling import until


@contextmanager
def serve_greeting(mechanism):
    """Yield the address of a peer that closes a connection as soon as it has read a mechanism."""

    class Handler(socketserver.StreamRequestHandler):
        timeout = 0.1

        def handle(self):
            with suppress(ConnectionError):
                self.wfile.write(b"\xff" + bytes(8) + b"\x7f\x03")
                try:
                    self.rfile.read(32)
                except TimeoutError:
                    self.wfile.write(b"\x01" + mechanism.ljust(52, b"\0") if mechanism else b"")

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield Address(*server.server_address)
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("mechanism", "has_keys", "cause"),
    [
        (b"NULL", True, "it runs without keys"),
        (b"CURVE", False, "it requires keys, and this command has none"),
        (b"CURVE", True, "it does not prove the key"),
        (None, False, "it closes the connection, as if it has keys"),
    ],
)
def test_a_closed_handshake_is_explained(tmp_path, mechanism, has_keys, cause):
    generate(tmp_path / "keys")
    keys = Keys(tmp_path / "keys", "admin") if has_keys else None

    def is_explained():  # a handshake may outlast the timeout
        with pytest.raises(Unreachable) as error:
            request(address, StatusQuery(1), 0.2, keys)
        return cause in str(error.value)

    with serve_greeting(mechanism) as address:
        until(is_explained, 10.0, cause)
