"""A project's own client of a server, as docs/guides/external-resources.md describes it."""

import random
import socket


def ping(address):
    with socket.create_connection(address) as connection:
        connection.sendall(b"ping\n")
        return bool(connection.recv(64))


class Client:
    def __init__(self, address, session=None):
        self.address = address
        self._retry_delay_s = random.random()
        self._connection = socket.create_connection(address)
        self.session = self._ask("open" if session is None else f"resume {session}")

    def send(self, step):
        self._ask(f"step {self.session} {step}")

    def _ask(self, line):
        self._connection.sendall(f"{line}\n".encode())
        return int(self._connection.recv(64))
