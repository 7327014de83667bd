"""Records the packets that enter the switch of emulated machines, and searches them for secrets.

As a script it runs in the switch's namespace, until its input is closed.
"""

import select
import socket
import struct
import subprocess
import sys
from collections import defaultdict
from contextlib import contextmanager, suppress

PIECE = 32
"""The bytes of a secret that must occur in a row."""

ETH_P_ALL, ETH_P_IP = 0x0003, 0x0800
SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS, PACKET_IGNORE_OUTGOING = 33, 263, 6, 23
BUFFER_BYTES = 512 << 20
LIMIT = 200


class Capture:
    """What has crossed a switch. The attributes are set when the recording has ended.

    Attributes:
        data: The bytes of one TCP connection after the other, and all other packets.
        dropped: The number of packets that the kernel could not hand over.
    """

    data = b""
    dropped = 0

    def find_pieces(self, pieces):
        """Return those of a set of pieces that occur in the data, at any offset."""
        import numpy as np  # which the recording process does not need

        def hash_words(data, offset=0):
            words = np.frombuffer(data, np.uint64, (len(data) - offset) // 8, offset)
            return (words * np.uint64(0x9E3779B97F4A7C15)) >> np.uint64(40)

        is_start = np.zeros(1 << 24, bool)
        is_start[hash_words(b"".join(piece[:8] for piece in pieces))] = True
        found = set()
        for offset in range(8):
            starts = offset + 8 * np.flatnonzero(is_start[hash_words(self.data, offset)])
            found |= pieces.intersection(self.data[at : at + PIECE] for at in starts.tolist())
        return found


@contextmanager
def record_packets(switch):
    """Yield the capture of all packets within the block."""
    command = switch.command([sys.executable, "-I", "-S", __file__], "/")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            assert select.select([process.stdout], [], [], LIMIT)[0], "the sniffer starts"
            assert process.stdout.readline() == b"ready\n"
            capture = Capture()
            yield capture
            dropped, _, capture.data = process.communicate(timeout=LIMIT)[0].partition(b"\n")
            assert process.returncode == 0
            capture.dropped = int(dropped)
        finally:
            process.kill()


def split_packet(packet, protocol):
    """Return a packet's connection and its payload, so that no header interrupts a secret."""
    if protocol != ETH_P_IP or packet[9] != socket.IPPROTO_TCP:
        return None, packet
    segment = packet[4 * (packet[0] & 15) :]
    return packet[12:20] + segment[:4], segment[4 * (segment[12] >> 4) :]


def main():
    sniffer = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ALL))
    sniffer.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
    sniffer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    with suppress(PermissionError):
        sniffer.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    print("ready", flush=True)
    streams = defaultdict(bytearray)
    while sniffer in select.select([sniffer, sys.stdin], [], [])[0]:
        packet, (_, protocol, *_) = sniffer.recvfrom(1 << 17)
        connection, payload = split_packet(packet, protocol)
        streams[connection] += payload
    _, dropped = struct.unpack("II", sniffer.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
    sys.stdout.buffer.writelines([b"%d\n" % dropped, *streams.values()])


if __name__ == "__main__":
    main()
