"""Stores each node's latest health readings, and selects the signals that the policy must evaluate.

Storage is bounded. A healthy reading is only displayed, unless a rule matches it or the previous reading was
unhealthy.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from keepstep.core.detection.ports import PortComparison
from keepstep.core.detection.stragglers import Stragglers
from keepstep.core.events import OTHERS, SEVERITIES, UNKNOWN, HealthSeen, SignalSeen
from keepstep.core.policy.explain import describe_decision, describe_response
from keepstep.core.policy.rules import ANY, Policy
from keepstep.errors import WireError

MAX_READINGS = 1024  # per node
MAX_TEXT = 512


@dataclass(frozen=True, slots=True)
class _Reading:
    signal: SignalSeen
    seen_s: float
    count: int
    evaluated: bool


class HealthMonitor:
    """The latest health readings. `snapshot()` returns the job's snapshot; `put` sends a signal to the state
    machine.

    Ranks that share a GPU wait for each other's kernels, so with `shares_gpus` their times are not compared.
    """

    def __init__(
        self,
        policy: Policy,
        snapshot: Callable[[], Mapping[str, Any]],
        put: Callable[[SignalSeen], None],
        *,
        shares_gpus: bool = False,
    ) -> None:
        self._policy, self._snapshot, self._put = policy, snapshot, put
        rules = [rule for rule in self._policy.rules if rule.severity == "info"]
        self._wildcard_rules = [rule for rule in rules if rule.kind == ANY]
        self._rules_by_kind = {
            item.kind: [rule for rule in rules if rule.kind in (ANY, item.kind)] for item in rules
        }
        self._nodes: dict[str, OrderedDict[tuple[str, str, str, int | None], _Reading]] = {}
        self._stragglers = None if shares_gpus else Stragglers()
        self.ports = PortComparison()

    def post(self, signal: SignalSeen) -> None:
        """Handle a signal posted through the API. Raises WireError if it is invalid."""
        slots = {item["node"]: item["slots"] for item in self._snapshot()["nodes"]}.get(signal.node)
        if signal.slot is not None and slots is not None and signal.slot >= slots:
            raise WireError(f"{signal.node} has no slot {signal.slot}: it has {slots} slots, numbered from 0")
        self.observe(signal)

    def observe(self, signal: SignalSeen) -> None:
        """Store a signal that did not come from an agent, and have it evaluated. Raises WireError."""
        for relevant in self.record(signal.node, [signal]):
            self._put(relevant)

    def on_report(self, node: str, seen: HealthSeen) -> list[SignalSeen]:
        """Handle an agent's report and return the signals to evaluate. Raises WireError if one is invalid for
        `node`.
        """
        now_s = time.monotonic()
        compared = (
            self._stragglers.compare(node, seen.timed, now_s) if self._stragglers and seen.timed else ()
        )
        return self.record(node, (*self.ports.revise(node, seen.signals, now_s), *compared))

    def record(self, node: str, signals: Iterable[SignalSeen]) -> list[SignalSeen]:
        """Store signals and return those to evaluate. Raises WireError if one is invalid for `node`."""
        found = list(signals)
        for signal in found:
            _check(node, signal)
        readings = self._nodes.setdefault(node, OrderedDict())
        to_evaluate = []
        for signal in found:
            key = (signal.source, signal.kind, signal.device, signal.code)
            before = readings.pop(key, None)
            evaluated = (
                signal.kind != "source"
                and signal.whose != OTHERS
                and (signal.severity != "info" or self._has_rule(signal))
            )
            # The policy also needs the first healthy reading, to reset its counters.
            if evaluated or (before is not None and before.evaluated):
                to_evaluate.append(signal)
            count = 1 if before is None else before.count + 1
            readings[key] = _Reading(signal, time.time() - max(0.0, signal.age_s), count, evaluated)
            if len(readings) > MAX_READINGS:
                readings.popitem(last=False)
        return to_evaluate

    def _has_rule(self, signal: SignalSeen) -> bool:
        """Return whether a rule matches a healthy reading. Rules are indexed by kind: this runs thousands of
        times a second.
        """
        return any(
            rule.matches(signal) for rule in self._rules_by_kind.get(signal.kind, self._wildcard_rules)
        )

    def report(self, *, with_readings: bool = True) -> dict[str, Any]:
        """Build the response to GET /api/health: every node with its readings, most severe first."""
        snapshot = self._snapshot()
        slots = {item["node"]: item["slots"] for item in snapshot["nodes"]}
        decisions = {(item["node"], item["slot"]): describe_decision(item) for item in snapshot["verdicts"]}
        return {
            "now_s": time.time(),
            "dry_run": self._policy.dry_run or bool(snapshot["observe"]),
            "nodes": {
                node: {
                    "verdict": decisions.get((node, None), ""),
                    "slots": {
                        str(slot): {"verdict": decisions.get((node, slot), "")}
                        for slot in range(slots.get(node, 0))
                    },
                    "readings": self.readings(node) if with_readings else [],
                }
                for node in sorted({*slots, *self._nodes})
            },
        }

    def readings(self, node: str) -> list[dict[str, Any]]:
        """Return one node's readings in the report."""
        found = [
            {
                "source": item.signal.source,
                "kind": item.signal.kind,
                "device": item.signal.device,
                "slot": item.signal.slot,
                "severity": item.signal.severity,
                "value": item.signal.value,
                "limit": item.signal.limit,
                "code": item.signal.code,
                "detail": item.signal.detail,
                "seen_s": item.seen_s,
                "count": item.count,
                "verdict": ""
                if item.signal.kind == "source"
                else describe_response(self._policy, item.signal),
            }
            for item in self._nodes.get(node, {}).values()
        ]
        found.sort(key=lambda r: (-SEVERITIES.index(str(r["severity"])), str(r["source"]), str(r["kind"])))
        return found


def _check(node: str, signal: SignalSeen) -> None:
    if signal.node != node:
        raise WireError(f"{node} reported on behalf of {signal.node[:64]}")
    if signal.severity not in SEVERITIES:
        raise WireError(f"a signal from {node} has unknown severity {signal.severity[:64]!r}")
    if signal.whose not in ("", OTHERS, UNKNOWN):
        raise WireError(f"a signal from {node} has unknown device owner {signal.whose[:64]!r}")
    if signal.slot is not None and not 0 <= signal.slot < 1 << 16:
        raise WireError(f"a signal from {node} has invalid slot {signal.slot}")
    if not math.isfinite(signal.age_s) or any(
        len(text) > MAX_TEXT for text in (signal.source, signal.kind, signal.device, signal.detail)
    ):
        raise WireError(f"a signal from {node} has a non-finite age or a field that is too long")
