"""Mutual TLS from certificate files, with a specific one-line error for each failure."""

from __future__ import annotations

import dataclasses
import socket
import ssl
import threading
from pathlib import Path

import pytest

from keepstep.errors import UsageError
from keepstep.wire.transport.tls import TlsFiles, check_files, failure_reason, wait_for_rejection
from tests.support.certificates import Authority


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "own")


@pytest.fixture(scope="module")
def foreign(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "foreign", "somebody else")


def echo(
    server: TlsFiles | None, client: TlsFiles | None, *, host: str = "127.0.0.1", by_name: bool = True
) -> str:
    """Echo a message between two real sockets. Return "ok" or the client's error."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()

        def serve() -> None:
            sock, _ = listener.accept()
            sock.settimeout(10)
            try:
                if server is not None:
                    sock = server.server().wrap_socket(sock, server_side=True)
                sock.sendall(sock.recv(100) if server is not None else b"HTTP/1.1 400 what?\r\n\r\n")
            except OSError:
                pass
            finally:
                sock.close()

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            with socket.create_connection(listener.getsockname(), timeout=10) as plain:
                try:
                    context = client.client(by_name=by_name) if client else ssl._create_unverified_context()
                    with context.wrap_socket(plain, server_hostname=host) as sock:
                        wait_for_rejection(sock)
                        sock.sendall(b"hello")
                        answer = sock.recv(100)
                        return "ok" if answer == b"hello" else f"closed: {answer!r}"
                except OSError as error:
                    return failure_reason(error, "the controller") or f"not of TLS: {error!r}"
        finally:
            thread.join(10)


@pytest.mark.slow
def test_certificates_from_one_authority_connect(own: Authority) -> None:
    assert echo(own.issue("server"), own.issue("client", ["elsewhere"])) == "ok"


@pytest.mark.slow
def test_each_certificate_error_is_explained(own: Authority, foreign: Authority) -> None:
    client = own.issue("client2")
    assert "not signed by the authority in --tls-ca" in echo(foreign.issue("server"), client)
    assert "certificate of the controller has expired" in echo(own.issue("old", expired=True), client)
    named = own.issue("named", ["node7.example"])
    assert "is for another host" in echo(named, client)
    assert echo(named, client, by_name=False) == "ok"  # host names are not checked between nodes
    mixed = dataclasses.replace(foreign.issue("client"), ca=str(own.certificate))
    assert "does not accept our certificate" in echo(own.issue("server3"), mixed)
    expired = own.issue("client3", expired=True)
    assert "does not accept our certificate: it has expired" in echo(own.issue("server4"), expired)
    assert "requires a certificate" in echo(own.issue("server5"), None)
    assert "does not use TLS" in echo(None, client)


def test_unusable_files_raise_a_clear_error(own: Authority, tmp_path: Path) -> None:
    good, other = own.issue("good"), own.issue("other")
    with pytest.raises(UsageError, match="does not belong to --tls-cert"):
        dataclasses.replace(good, key=other.key).server()
    (tmp_path / "text").write_text("no certificate")
    with pytest.raises(UsageError, match="contains no certificate in PEM form"):
        dataclasses.replace(good, ca=str(tmp_path / "text")).client()
    with pytest.raises(UsageError, match="cannot be read: No such file"):
        dataclasses.replace(good, key=str(tmp_path / "none")).client()


def test_own_certificate_is_validated_before_connecting(own: Authority, foreign: Authority) -> None:
    check_files(own.issue("mine", ["anything"]))
    with pytest.raises(UsageError, match=r"--tls-cert .*old2.pem has expired"):
        check_files(own.issue("old2", expired=True))
    mixed = dataclasses.replace(foreign.issue("theirs"), ca=str(own.certificate))
    with pytest.raises(UsageError, match=r"theirs.pem is not signed by the authority in --tls-ca"):
        check_files(mixed)


def test_paths_round_trip_through_the_environment(own: Authority) -> None:
    files = own.issue("worker")
    assert TlsFiles.from_environment(files.environment()) == files
    assert TlsFiles.from_environment({"KEEPSTEP_TLS_CERT": "a"}) is None


def test_server_issues_no_session_tickets(own: Authority) -> None:
    assert own.issue("no-tickets").server().num_tickets == 0
