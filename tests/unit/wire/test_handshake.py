"""Both sides prove the token and neither shows it; what was seen once is worth nothing a second time."""

from __future__ import annotations

import pytest

from keepstep.errors import WireError
from keepstep.wire import auth

TOKEN = "t" * 32


def test_both_sides_are_convinced() -> None:
    banner = auth.make_banner()
    auth.check_banner(banner)
    greeting = auth.greet(TOKEN, banner, b"hello")
    assert auth.hello_of(TOKEN, banner, greeting) == b"hello"
    answer = auth.reply(TOKEN, banner, greeting, b"welcome")
    assert auth.message_of(TOKEN, banner, greeting, answer) == b"welcome"
    assert TOKEN.encode() not in banner + greeting + answer


def test_a_caller_without_the_token_is_no_caller() -> None:
    banner = auth.make_banner()
    assert auth.hello_of(TOKEN, banner, auth.greet("wrong", banner, b"hello")) is None
    for junk in (b"", b"x", bytes(64), bytes(2000)):
        assert auth.hello_of(TOKEN, banner, junk) is None


def test_a_listener_without_the_token_convinces_nobody() -> None:
    banner = auth.make_banner()
    greeting = auth.greet(TOKEN, banner, b"hello")
    for answer in (b"", bytes(40), auth.reply("wrong", banner, greeting, b"welcome"), greeting):
        with pytest.raises(WireError, match="token"):
            auth.message_of(TOKEN, banner, greeting, answer)


def test_a_greeting_counts_once_and_as_it_is() -> None:
    banner = auth.make_banner()
    greeting = auth.greet(TOKEN, banner, b"hello")
    assert auth.hello_of(TOKEN, auth.make_banner(), greeting) is None
    for at in range(len(greeting)):
        bent = bytearray(greeting)
        bent[at] ^= 1
        assert auth.hello_of(TOKEN, banner, bytes(bent)) is None


def test_an_answer_counts_for_its_own_greeting_only() -> None:
    banner = auth.make_banner()
    first, second = (auth.greet(TOKEN, banner, b"hello") for _ in range(2))
    with pytest.raises(WireError):
        auth.message_of(TOKEN, banner, second, auth.reply(TOKEN, banner, first, b"welcome"))


def test_another_service_on_the_port_is_recognised() -> None:
    for banner in (b"", b"SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12", bytes(36)):
        with pytest.raises(WireError, match="no agent"):
            auth.check_banner(banner)
