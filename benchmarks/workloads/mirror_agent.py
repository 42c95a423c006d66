"""An agent's mirror store and a plain TCP receiver: `mirror_agent PORT BYTES`. It ends with its connection to PORT."""

from __future__ import annotations

import mmap
import socket
import sys

from keepstep.agent.mirrors.server import MirrorServer
from keepstep.agent.mirrors.store import MirrorStore

NODE = "node"
TOKEN = "benchmark"


def main(port: int, size_bytes: int) -> None:
    server = MirrorServer(MirrorStore(), NODE, TOKEN)
    server.open("127.0.0.1")
    buffer = mmap.mmap(-1, max(1, size_bytes), flags=mmap.MAP_PRIVATE)
    buffer.madvise(mmap.MADV_HUGEPAGE)  # like the store's memory
    with socket.create_connection(("127.0.0.1", port)) as plain:
        plain.sendall(server.address.encode())
        while plain.recv_into(buffer, 0, socket.MSG_WAITALL):
            plain.sendall(b"!")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
