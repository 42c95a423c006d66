"""The peer handshake authenticates both sides without revealing the token, and resists replay."""

from __future__ import annotations

import pytest

from keepstep.errors import WireError
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello, PeerWelcome
from keepstep.wire.transport.handshake import CallerHandshake, ListenerHandshake

TOKEN = "t" * 32
HELLO = PeerHello(version=PROTOCOL_VERSION, node="b", to="127.0.0.1:1", role="agent")


def listen(token: str = TOKEN) -> ListenerHandshake:
    return ListenerHandshake(token, "a", HELLO.to, ["agent"])


def accept(hello: PeerHello) -> None:
    return None


def test_handshake_authenticates_both_sides() -> None:
    listener = listen()
    caller = CallerHandshake(TOKEN, listener.banner, HELLO)
    hello, reply, rejection = listener.answer(caller.greeting, accept)
    assert (hello, rejection) == (HELLO, None)
    assert caller.verify(reply) == PeerWelcome(node="a")
    assert TOKEN.encode() not in listener.banner + caller.greeting + reply


def test_caller_without_the_token_is_rejected() -> None:
    listener = listen()
    wrong = CallerHandshake("wrong", listener.banner, HELLO).greeting
    for greeting in (wrong, b"", b"x", bytes(64), bytes(2000)):
        with pytest.raises(WireError, match="token"):
            listener.answer(greeting, accept)


def test_listener_without_the_token_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    listener = listen("wrong")
    caller = CallerHandshake(TOKEN, listener.banner, HELLO)
    with monkeypatch.context() as patch:
        patch.setattr("hmac.compare_digest", lambda left, right: True)  # this listener answers any caller
        wrong = listener.answer(caller.greeting, accept)[1]
    for reply in (None, b"", bytes(40), wrong, caller.greeting):
        with pytest.raises(WireError, match="token"):
            caller.verify(reply)


def test_replayed_or_modified_greeting_is_rejected() -> None:
    listener = listen()
    greeting = CallerHandshake(TOKEN, listener.banner, HELLO).greeting
    with pytest.raises(WireError, match="token"):
        listen().answer(greeting, accept)
    for at in range(len(greeting)):
        corrupt = bytearray(greeting)
        corrupt[at] ^= 1
        with pytest.raises(WireError, match="token"):
            listener.answer(bytes(corrupt), accept)


def test_reply_is_bound_to_its_greeting() -> None:
    listener = listen()
    first, second = (CallerHandshake(TOKEN, listener.banner, HELLO) for _ in range(2))
    with pytest.raises(WireError, match="token"):
        second.verify(listener.answer(first.greeting, accept)[1])


def test_banner_of_another_service_is_rejected() -> None:
    for banner in (b"", b"SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12", bytes(36)):
        with pytest.raises(WireError, match="not an agent"):
            CallerHandshake(TOKEN, banner, HELLO)
