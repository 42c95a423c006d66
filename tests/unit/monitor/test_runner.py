"""A source that hangs, fails or floods does not affect other sources or the event loop."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from keepstep.core.events import HealthSeen, SignalSeen
from keepstep.monitor.runner import MAX_SIGNALS, MAX_SIGNALS_PER_POLL, SourceRunner
from keepstep.monitor.source import NotHereError

LIMIT_S = 30.0


class ScriptedSource:
    """A fake source. `polls` are called in order, and the last one repeats."""

    needs = "nothing"
    interval_s = 0.01

    def __init__(self, name: str, *polls: Callable[[], list[SignalSeen]], missing: str = "") -> None:
        self.name = name
        self._polls, self._missing = list(polls), missing
        self.closed = threading.Event()

    def start(self) -> None:
        if self._missing:
            raise NotHereError(self._missing)

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        yield from (self._polls.pop(0) if len(self._polls) > 1 else self._polls[0])()

    def close(self) -> None:
        self.closed.set()


def signal(source: str, kind: str = "k") -> SignalSeen:
    return SignalSeen(node="n", source=source, kind=kind, severity="info")


def run_until(
    watch: SourceRunner, until: Callable[[list[SignalSeen]], bool]
) -> tuple[list[SignalSeen], list[HealthSeen]]:
    """Run until the signals satisfy `until`."""
    signals: list[SignalSeen] = []
    messages: list[HealthSeen] = []

    async def run() -> None:
        done = asyncio.Event()

        def send(message: HealthSeen) -> None:
            messages.append(message)
            signals.extend(message.signals)
            if until(signals):
                done.set()

        task = asyncio.create_task(watch.run(send))
        await asyncio.wait_for(done.wait(), LIMIT_S)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(run())
    return signals, messages


def states(signals: list[SignalSeen], source: str) -> list[str]:
    return [s.detail for s in signals if s.kind == "source" and s.source == source]


def test_hung_source_is_reported_and_others_continue() -> None:
    free = threading.Event()

    def hang() -> list[SignalSeen]:
        free.wait(LIMIT_S)
        return []

    good = ScriptedSource("good", lambda: [signal("good")])
    bad = ScriptedSource("bad", hang, list)
    watch = SourceRunner("n", [bad, good], deadline_s=0.1)
    after: list[int] = []

    def until(signals: list[SignalSeen]) -> bool:
        if any("not responded" in detail for detail in states(signals, "bad")):
            after.append(sum(s.source == "good" for s in signals))
            if after[-1] > after[0] + 2:
                free.set()
        return "is responding again" in states(signals, "bad")

    signals, _ = run_until(watch, until)
    assert states(signals, "bad") == ["running", "has not responded for 0.1 s", "is responding again"]
    assert good.closed.wait(LIMIT_S) and bad.closed.wait(LIMIT_S)


def test_failing_source_is_reported_once_per_error_and_recovers() -> None:
    def fail() -> list[SignalSeen]:
        raise RuntimeError("no such register")

    source = ScriptedSource("s", fail, fail, fail, lambda: [signal("s")])
    signals, _ = run_until(SourceRunner("n", [source]), lambda found: any(s.kind == "k" for s in found))
    assert states(signals, "s")[:2] == ["running", "failed: RuntimeError: no such register"]
    assert len(states(signals, "s")) <= 3


def test_missing_requirement_is_logged_only_for_requested_sources() -> None:
    logs: list[str] = []
    quiet, named = ScriptedSource("quiet", missing="a driver"), ScriptedSource("named", missing="a command")
    watch = SourceRunner("n", [quiet, named], asked=["named"], log_line=lambda text, level: logs.append(text))
    signals, _ = run_until(watch, lambda found: len(found) >= 2)
    assert logs == ["health source named: requires a command"]
    assert states(signals, "quiet") == ["requires a driver"]


def test_signals_per_poll_and_per_message_are_limited() -> None:
    source = ScriptedSource("s", lambda: [signal("s", str(i)) for i in range(3 * MAX_SIGNALS_PER_POLL)], list)
    signals, messages = run_until(
        SourceRunner("n", [source]), lambda found: len(found) >= MAX_SIGNALS_PER_POLL
    )
    assert sum(s.kind != "source" for s in signals) == MAX_SIGNALS_PER_POLL
    assert max(len(m.signals) for m in messages) <= MAX_SIGNALS


def test_unreadable_reports_and_absent_metrics_are_logged() -> None:
    notices = [
        SignalSeen(node="n", source="a", kind="unreadable", severity="warn", detail="x.json: empty"),
        SignalSeen(node="n", source="a", kind="source", severity="info", value=1.0, detail="absent: m"),
        SignalSeen(node="n", source="a", kind="source", severity="info", value=0.0, detail="complete"),
        signal("a", "last"),
    ]
    lines: list[str] = []
    source = ScriptedSource("a", lambda: notices, list)
    watch = SourceRunner("n", [source], log_line=lambda text, level: lines.append(text))
    run_until(watch, lambda signals: notices[-1] in signals)
    assert lines == ["health source a: x.json: empty", "health source a: absent: m"]


def test_error_may_be_as_old_as_the_last_poll_that_succeeded() -> None:
    def blocked_and_failing() -> list[SignalSeen]:
        time.sleep(0.1)
        raise OSError("the driver is busy")

    def found() -> list[SignalSeen]:
        return [replace(signal("nvml", "xid"), code=94, age_s=30.0), signal("nvml", "temperature")]

    source = ScriptedSource("nvml", list, blocked_and_failing, found, list)
    signals, _ = run_until(SourceRunner("n", [source]), lambda seen: "temperature" in {s.kind for s in seen})
    ages_s = {seen.kind: seen.age_s for seen in signals}
    assert ages_s["xid"] >= 30.1 and ages_s["temperature"] == 0
