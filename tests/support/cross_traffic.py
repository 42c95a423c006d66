"""Send bulk traffic on inherited sockets until standard input closes. Started by `Fabric.traffic`.

Usage: cross_traffic.py tcp SENDER RECEIVER ... | cross_traffic.py udp MBIT_S SENDER ...
"""

from __future__ import annotations

import contextlib
import itertools
import select
import socket
import sys
import time

DATAGRAM_BYTES = 1400
TICK_S = 0.005
MAX_CATCH_UP_S = 0.02


def _send_tcp(senders: list[socket.socket], receivers: list[socket.socket]) -> None:
    """Keep the socket buffers full. The kernel sends between ticks, so this needs few wake-ups."""
    data = bytes(1 << 18)
    buffer = bytearray(1 << 22)
    while not select.select([sys.stdin], [], [], TICK_S)[0]:
        readable, writable, _ = select.select(receivers, senders, [], 0)
        with contextlib.suppress(OSError):
            for receiver in readable:
                receiver.recv_into(buffer, 0, socket.MSG_TRUNC)  # discards without copying
            for sender in writable:
                sender.send(data)


def _send_udp(senders: list[socket.socket], mbit_s: float) -> None:
    data, turns = bytes(DATAGRAM_BYTES), itertools.cycle(senders)
    interval_s = DATAGRAM_BYTES * 8 / (mbit_s * 1e6)
    due = time.monotonic()
    while not select.select([sys.stdin], [], [], TICK_S)[0]:
        now = time.monotonic()
        due = max(due, now - MAX_CATCH_UP_S)
        while due < now:
            due += interval_s
            with contextlib.suppress(OSError):
                next(turns).send(data)


def main(protocol: str, *arguments: str) -> None:
    sockets = [socket.socket(fileno=int(number)) for number in arguments[protocol == "udp" :]]
    for one in sockets:
        one.setblocking(False)
    if protocol == "udp":
        _send_udp(sockets, float(arguments[0]))
    else:
        _send_tcp(sockets[::2], sockets[1::2])


if __name__ == "__main__":
    main(*sys.argv[1:])
