"""A source that serves the state of helpers.py and kills itself after a given number of chunks."""

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[4]))

import keepstep.worker.transfer.server as server_module
from tests.unit.worker.transfer.helpers import TOKEN, offer


def until_death(chunks: int, exact: Callable[[memoryview], int]) -> Callable[[memoryview], int]:
    """Wrap the checksum function so that the process dies after `chunks` calls."""
    left = [None] * chunks

    def checksum(data: memoryview) -> int:
        if not left:
            os.kill(os.getpid(), signal.SIGKILL)
        left.pop()
        return exact(data)

    return checksum


if __name__ == "__main__":
    server_module.checksum = until_death(int(sys.argv[1]), server_module.checksum)
    server = server_module.StateServer("127.0.0.1", TOKEN)
    offer(server)
    print(server.address, flush=True)
    sys.stdin.read()
