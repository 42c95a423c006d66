"""Whether the other machine has got what was sent: an agent that is heard, but hears nobody, keeps still by that."""

import contextlib
import socket
import time

from keepstep.agent.control.client import unacknowledged


def test_what_the_other_side_does_not_take_is_counted() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        with socket.create_connection(listener.getsockname()) as sender:
            taker, _ = listener.accept()
            with taker:
                sender.sendall(b"a word")
                until_s = time.monotonic() + 5
                while unacknowledged(sender.fileno()):
                    assert time.monotonic() < until_s
                sender.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    while True:
                        sender.send(bytes(1 << 20))
                assert unacknowledged(sender.fileno()) > 0
        assert unacknowledged(sender.fileno()) == 0, "it is closed"
