"""The trackers that the script has imported, and their joint state in a snapshot."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Protocol

from keepstep.patching.patches import Patches
from keepstep.transparent.snapshot import SnapshotRule, register_rule
from keepstep.transparent.trackers.log_files import LogFiles
from keepstep.transparent.trackers.tensorboard import TensorBoard
from keepstep.transparent.trackers.wandb_runs import WandbRuns


class _Tracker(Protocol):
    def capture(self) -> tuple[Any, ...]:
        """Return plain values. Empty if there is nothing to continue."""

    def restore(self, state: tuple[Any, ...]) -> None: ...


_TRACKERS: dict[str, Callable[[Any, Patches], _Tracker]] = {
    "logging": LogFiles,
    "tensorboard.summary.writer.event_file_writer": TensorBoard,
    "wandb": WandbRuns,
}


@dataclass(frozen=True, slots=True)
class TrackerState:
    """Each tracker's state, by module name. As a Keepstep object, it is left out of a drill's comparison."""

    states: tuple[tuple[str, tuple[Any, ...]], ...]


class _StateRule(SnapshotRule):
    def capture(self, obj: TrackerState) -> object:
        return obj.states

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return TrackerState(state)


_patches: Patches | None = None
_trackers: dict[str, _Tracker] = {}
_reported: set[str] = set()
_last = TrackerState(())


def install() -> None:
    """Adapt each supported tracker once the script imports it."""
    global _patches
    if _patches is None:
        _patches = Patches()
        register_rule(TrackerState, _StateRule())
        _patches.on_import(dict.fromkeys(_TRACKERS, functools.partial(_adapt, _patches)))


def _adapt(patches: Patches, module: ModuleType) -> None:
    name = module.__name__
    if (tracker := _guarded(name, _TRACKERS[name], module, patches)) is not None:
        _trackers[name] = tracker


def _guarded(name: str, function: Callable[..., Any], *args: Any) -> Any:
    """A tracker's failure must not stop the training, so it is only reported, once."""
    try:
        return function(*args)
    except Exception as error:
        if name not in _reported:
            _reported.add(name)
            problem = f"{name.partition('.')[0]} may not continue on a replacement: {error!r}"
            print(f"keepstep: warning: {problem}", file=sys.stderr, flush=True)
        return None


def capture() -> TrackerState:
    """Flush the trackers at a commit point and return their state, for the snapshot."""
    global _last
    states = ((name, _guarded(name, tracker.capture)) for name, tracker in sorted(_trackers.items()))
    if (state := TrackerState(tuple(pair for pair in states if pair[1]))) != _last:
        _last = state
    return _last


def restore(state: object) -> None:
    """Continue the runs in the result of `capture`. Call it after `sandbox.leave` and the final restore."""
    assert isinstance(state, TrackerState)
    states = dict(state.states)
    for name in states:
        _guarded(name, __import__, name)  # the lost rank may have imported it after its first step
    for name, tracker in _trackers.items():
        _guarded(name, tracker.restore, states.get(name, ()))
