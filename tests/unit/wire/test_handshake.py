"""The peer handshake authenticates both sides without revealing the token, and resists replay."""

from __future__ import annotations

import pytest

from keepstep.errors import WireError
from keepstep.wire import auth

TOKEN = "t" * 32


def test_handshake_authenticates_both_sides() -> None:
    banner = auth.make_banner()
    auth.check_banner(banner)
    greeting = auth.greet(TOKEN, banner, b"hello")
    assert auth.verify_greeting(TOKEN, banner, greeting) == b"hello"
    answer = auth.reply(TOKEN, banner, greeting, b"welcome")
    assert auth.verify_reply(TOKEN, banner, greeting, answer) == b"welcome"
    assert TOKEN.encode() not in banner + greeting + answer


def test_caller_without_the_token_is_rejected() -> None:
    banner = auth.make_banner()
    assert auth.verify_greeting(TOKEN, banner, auth.greet("wrong", banner, b"hello")) is None
    for junk in (b"", b"x", bytes(64), bytes(2000)):
        assert auth.verify_greeting(TOKEN, banner, junk) is None


def test_listener_without_the_token_is_rejected() -> None:
    banner = auth.make_banner()
    greeting = auth.greet(TOKEN, banner, b"hello")
    for answer in (b"", bytes(40), auth.reply("wrong", banner, greeting, b"welcome"), greeting):
        with pytest.raises(WireError, match="token"):
            auth.verify_reply(TOKEN, banner, greeting, answer)


def test_replayed_or_modified_greeting_is_rejected() -> None:
    banner = auth.make_banner()
    greeting = auth.greet(TOKEN, banner, b"hello")
    assert auth.verify_greeting(TOKEN, auth.make_banner(), greeting) is None
    for at in range(len(greeting)):
        corrupt = bytearray(greeting)
        corrupt[at] ^= 1
        assert auth.verify_greeting(TOKEN, banner, bytes(corrupt)) is None


def test_reply_is_bound_to_its_greeting() -> None:
    banner = auth.make_banner()
    first, second = (auth.greet(TOKEN, banner, b"hello") for _ in range(2))
    with pytest.raises(WireError):
        auth.verify_reply(TOKEN, banner, second, auth.reply(TOKEN, banner, first, b"welcome"))


def test_banner_of_another_service_is_rejected() -> None:
    for banner in (b"", b"SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12", bytes(36)):
        with pytest.raises(WireError, match="not an agent"):
            auth.check_banner(banner)
