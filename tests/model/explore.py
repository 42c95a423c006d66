"""Breadth-first search for the shortest trace that violates an invariant."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol

from keepstep.core.worker import recovery_plan
from keepstep.errors import InvariantError


class Model(Protocol):
    """A transition system. Its states have a `key()`, and a violation found during a move in `bad`."""

    def start(self) -> Any: ...

    def moves(self, state: Any) -> Iterator[tuple[str, Any, bool]]: ...

    def violation(self, state: Any) -> str: ...

    def is_goal(self, state: Any) -> bool: ...


@dataclass(frozen=True, kw_only=True)
class SearchResult:
    """The result of a search. `violation` is empty if all invariants hold in every state."""

    states: int
    goals: int
    violation: str = ""
    trace: tuple[str, ...] = ()

    def __str__(self) -> str:
        steps = "\n".join(f"  {number:3} {label}" for number, label in enumerate(self.trace, 1))
        return f"{self.states} states, {self.goals} goals: {self.violation or 'all invariants hold'}\n{steps}"


def explore(model: Model, limit: int = 2_000_000, start: Any = None) -> SearchResult:
    """Search up to `limit` states, from `start` or the initial state.

    Visited states are stored as 64-bit hashes.
    """
    with _use_planner_of(model):
        return _search(model, limit, start or model.start())


def replay(model: Model, trace: Sequence[str]) -> tuple[list[Any], str]:
    """Replay a trace as far as the model allows, and return the final states and any violation.

    There can be several final states, because different moves can have the same label.
    """
    states = [model.start()]
    with _use_planner_of(model):
        for wanted in trace:
            new = [new for state in states for label, new, _ in model.moves(state) if label == wanted]
            if not new:
                break
            states = new
            if violation := next(filter(None, map(model.violation, states)), ""):
                return states, violation
    return states, ""


@contextmanager
def _use_planner_of(model: Model) -> Iterator[None]:
    """Make the workers use the model's cached recovery planner, if it has one: the same votes recur often."""
    original = recovery_plan.compute_plan
    recovery_plan.compute_plan = getattr(model, "decide", original)
    try:
        yield
    finally:
        recovery_plan.compute_plan = original


def _search(model: Model, limit: int, start: Any) -> SearchResult:
    first = start.key()
    parents: dict[int, tuple[int, str] | None] = {first: None}
    todo: deque[tuple[Any, int]] = deque([(start, first)])
    goals = 0

    def found(violation: str, key: int | None = None, last: str = "") -> SearchResult:
        trace = [last] if last else []
        while key is not None and (step := parents[key]) is not None:
            key, label = step
            trace.append(label)
        return SearchResult(
            states=len(parents), goals=goals, violation=violation, trace=tuple(reversed(trace))
        )

    while todo:
        state, key = todo.popleft()
        progress = False
        try:
            for label, new, fault in model.moves(state):
                progress |= not fault
                new_key = new.key()
                if new_key in parents and not new.bad:
                    continue
                violation = model.violation(new)
                if violation:
                    return found(violation, key, label)
                parents[new_key] = (key, label)
                todo.append((new, new_key))
        except InvariantError as error:
            return found(f"invariant error in the state machine: {error}", key)
        if model.is_goal(state):
            goals += 1
        elif not progress:
            return found("no move is left: training does not resume", key)
        if len(parents) > limit:
            return found(f"the limit of {limit} states was reached")
    return found("")
