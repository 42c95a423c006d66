"""The generation store follows torch's Store, blocks per request and is bounded."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from keepstep.agent import store as module
from keepstep.agent.store import MAX_VALUE_BYTES, GenerationStore
from keepstep.wire.messages import StoreReply, StoreRequest
from keepstep.wire.store_batch import pack_parts


class Client:
    """Calls the store directly. `answers` holds the replies in order of arrival."""

    def __init__(self, store: GenerationStore) -> None:
        self.store = store
        self.answers: list[StoreReply] = []
        self.give_up: Callable[[], None] | None = None
        self._number = 0

    def ask(self, op: Any, *keys: str, **fields: Any) -> StoreReply | None:
        """Send a request and return the reply, or None if it blocks."""
        self._number += 1
        before = len(self.answers)
        request = StoreRequest(request=self._number, op=op, keys=keys, **fields)
        self.give_up = self.store.serve(request, self.answers.append)
        assert (self.give_up is None) == (len(self.answers) > before)
        return self.answers[-1] if len(self.answers) > before else None


def run(scenario: Callable[[Client], Awaitable[None]]) -> None:
    async def wrapped() -> None:
        await scenario(Client(GenerationStore()))

    asyncio.run(wrapped())


def test_get_returns_the_values_that_were_set() -> None:
    async def scenario(c: Client) -> None:
        c.ask("set", "g0/a", value=b"\x00\xff")
        c.ask("set", "g0/b", value=b"")
        reply = c.ask("get", "g0/a", "g0/b")
        assert reply is not None and reply.ok and reply.values == (b"\x00\xff", b"")
        assert c.ask("num_keys").number == 2
        assert c.ask("num_keys", "g1/").number == 0

    run(scenario)


def test_get_waits_for_all_keys_without_blocking_other_requests() -> None:
    async def scenario(c: Client) -> None:
        assert c.ask("get", "g0/a", "g0/b", timeout_s=5) is None
        assert c.ask("set", "g0/b", value=b"2").ok
        assert len(c.answers) == 1
        c.ask("set", "g0/a", value=b"1")
        assert [answer.request for answer in c.answers] == [2, 1, 3]
        assert c.answers[1].values == (b"1", b"2")

    run(scenario)


def test_wait_times_out() -> None:
    async def scenario(c: Client) -> None:
        assert c.ask("wait", "g0/a", timeout_s=0.05) is None
        await asyncio.sleep(0.3)
        assert [(a.ok, a.detail) for a in c.answers] == [(False, "timeout")]
        assert not c.store._waits and c.store._wait_count == 0
        assert c.ask("wait", "g0/a", timeout_s=0).detail == "timeout"

    run(scenario)


def test_cancelled_request_leaves_no_pending_wait() -> None:
    async def scenario(c: Client) -> None:
        c.ask("get", "g0/a", "g0/b", timeout_s=50)
        assert c.give_up is not None
        c.give_up()
        c.give_up()
        assert not c.store._waits and c.store._wait_count == 0
        c.ask("set", "g0/a", value=b"1")
        assert len(c.answers) == 1

    run(scenario)


def test_add_stores_decimal_text() -> None:
    async def scenario(c: Client) -> None:
        assert c.ask("add", "g0/n", amount=3).number == 3
        assert c.ask("add", "g0/n", amount=-5).number == -2
        assert c.ask("get", "g0/n").values == (b"-2",)
        c.ask("set", "g0/n", value=b"x")
        assert not c.ask("add", "g0/n", amount=1).ok
        c.ask("set", "g0/n", value=str((1 << 63) - 1).encode())
        assert "64 bits" in c.ask("add", "g0/n", amount=1).detail

    run(scenario)


def test_compare_set_follows_torch() -> None:
    async def scenario(c: Client) -> None:
        assert c.ask("compare_set", "g0/a", expected=b"x", value=b"1").values == (b"x",)
        assert c.ask("check", "g0/a").number == 0
        assert c.ask("compare_set", "g0/a", expected=b"", value=b"1").values == (b"1",)
        assert c.ask("compare_set", "g0/a", expected=b"", value=b"2").values == (b"1",)
        assert c.ask("compare_set", "g0/a", expected=b"1", value=b"2").values == (b"2",)

    run(scenario)


def test_old_generations_are_dropped_and_their_requests_fail() -> None:
    async def scenario(c: Client) -> None:
        for generation in (1, 2, 3):
            c.ask("set", f"g{generation}/a", value=b"1")
        c.ask("set", "job/a", value=b"1")
        assert c.ask("get", "g1/b", timeout_s=50) is None
        c.store.announce(3)
        assert c.answers[-1].detail == "this generation is over"
        assert c.ask("get", "g1/a", timeout_s=50).detail == "this generation is over"
        assert c.ask("set", "g1/a", value=b"2").detail == "this generation is over"
        assert c.ask("num_keys").number == 3
        c.store.announce(2)
        assert c.ask("check", "g2/a").number == 1

    run(scenario)


def test_the_store_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_KEYS", 2)
    monkeypatch.setattr(module, "MAX_VALUE_BYTES", 10)
    monkeypatch.setattr(module, "MAX_STORE_BYTES", 15)
    monkeypatch.setattr(module, "MAX_WAITS", 1)

    async def scenario(c: Client) -> None:
        assert "larger than 10" in c.ask("set", "g0/a", value=b"x" * 11).detail
        assert c.ask("set", "g0/a", value=b"x" * 10).ok
        assert "more than 15 bytes" in c.ask("set", "g0/b", value=b"x" * 6).detail
        assert c.ask("set", "g0/a", value=b"x").ok
        assert c.ask("set", "g0/b", value=b"x" * 10).ok
        assert "2 keys" in c.ask("set", "g0/c", value=b"").detail
        assert c.ask("delete", "g0/a", "g0/z").number == 1
        assert c.ask("set", "g0/c", value=b"").ok
        assert c.ask("wait", "g0/y", timeout_s=50) is None
        assert "waiting" in c.ask("wait", "g0/z", timeout_s=50).detail
        assert "characters" in c.ask("set", "g0/" + "k" * 5000).detail

    run(scenario)


@pytest.mark.parametrize(("op", "keys"), [("set", ()), ("set", ("a", "b")), ("get", ()), ("check", ("",))])
def test_invalid_requests_are_rejected(op: str, keys: tuple[str, ...]) -> None:
    async def scenario(c: Client) -> None:
        reply = c.ask(op, *keys)
        assert reply is not None and not reply.ok and reply.detail

    run(scenario)


def test_limits_grow_with_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in ("MAX_KEYS", "MAX_STORE_BYTES", "MAX_WAITS"):
        monkeypatch.setattr(module, limit, 0)

    async def scenario(c: Client) -> None:
        c.store.world_size = 4
        assert all(c.ask("set", f"g0/{index}", value=bytes(1000)).ok for index in range(4 * 70))
        assert all(c.ask("wait", "g0/absent", timeout_s=50) is None for _ in range(4 * 22))

    run(scenario)


def test_previous_generation_takes_no_room_from_a_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_KEYS", 1)
    monkeypatch.setattr(module, "MAX_STORE_BYTES", 10)

    async def scenario(c: Client) -> None:
        for generation in range(4):
            c.store.announce(generation)
            assert c.ask("set", f"g{generation}/a", value=bytes(10)).ok
            assert "10 bytes" in c.ask("set", f"g{generation}/a", value=bytes(11)).detail
            assert "1 keys" in c.ask("set", f"g{generation}/b").detail

    run(scenario)


def test_invalid_multi_set_or_own_key_stores_nothing() -> None:
    async def scenario(c: Client) -> None:
        c.store.announce(2)
        oversized = pack_parts([b"", bytes(MAX_VALUE_BYTES + 1)])
        assert "cannot decompress" in c.ask("multi_set", "g2/a", value=b"plain").detail
        assert "2 keys, but 1 values" in c.ask("multi_set", "g2/a", "g2/b", value=pack_parts([b""])).detail
        assert "is larger than" in c.ask("multi_set", "g2/a", "g2/b", value=oversized).detail
        assert "is over" in c.ask("multi_set", "g0/a", value=pack_parts([b""])).detail
        assert "is over" in c.ask("get", "g2/a", own_key="g0/a").detail
        assert "characters" in c.ask("get", "g2/a", own_key="a" * 5000).detail
        assert c.ask("num_keys").number == 0

    run(scenario)
