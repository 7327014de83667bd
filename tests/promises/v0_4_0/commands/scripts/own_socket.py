"""Passes a seed from rank 0 to rank 1 through MASTER_PORT, before any process group exists."""

import os
import socket
import time
from pathlib import Path

address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["RANK"] == "0":
    with socket.create_server(address) as server, server.accept()[0] as peer:
        peer.sendall(b"1234")
else:
    while (peer := socket.socket()).connect_ex(address):
        time.sleep(0.05)
    Path("result.1").write_bytes(peer.recv(4))
