"""Rules for CUDA's events, streams and graphs. At a commit point, the device has finished all their work."""

from __future__ import annotations

import sys
import traceback
import weakref
from typing import Any

from keepstep.transparent.snapshot.rules import KeepOwn, SnapshotRule, register_rule


class GraphCapture:
    """Stands for one capture of a CUDA graph. No restore can build one, so a warm-up runs the step that made it."""


# These packages capture the graphs that they need in each process, and never hand them to the script.
_SELF_CAPTURING = ("torch._inductor", "vllm.")

_captures: list[GraphCapture] = []
_latest_by_graph: weakref.WeakKeyDictionary[object, GraphCapture] = weakref.WeakKeyDictionary()


def graph_captures() -> tuple[GraphCapture, ...]:
    """Return this process's captures, apart from those that a replacement repeats by itself."""
    return tuple(_captures)


def forget_capture(graph: object) -> None:
    """Stop counting the capture of a graph that a replacement captures by itself. `graph` may be None."""
    if graph in _latest_by_graph:
        _captures.remove(_latest_by_graph.pop(graph))


def count_capture(graph: object) -> None:
    """Call from `capture_begin`, once the capture has begun."""
    frames = traceback.walk_stack(sys._getframe())
    if not any(frame.f_globals.get("__name__", "").startswith(_SELF_CAPTURING) for frame, _ in frames):
        _captures.append(GraphCapture())
        _latest_by_graph[graph] = _captures[-1]


class _Graphs(KeepOwn):
    needs_existing = constant = True

    def capture(self, obj: Any) -> object:
        return None


class _Events(SnapshotRule):
    """An event that has passed. The times between restored events are meaningless."""

    constant = True

    def applies(self, obj: Any) -> bool:
        cuda = sys.modules["torch"].cuda
        return isinstance(obj, cuda.Event) or obj.device.type == "cuda"

    def capture(self, obj: Any) -> object:
        return None

    def create(self, cls: Any, state: Any, existing: Any) -> object:
        torch = sys.modules["torch"]
        base = torch.cuda.Event if issubclass(cls, torch.cuda.Event) else torch.Event
        event = base.__new__(cls, enable_timing=True) if existing is None else existing
        event.record()  # `elapsed_time` rejects an event that never was
        return event


class _Streams(SnapshotRule):
    """An idle stream. Its state is its priority, or None for the default stream."""

    constant = True

    def applies(self, obj: Any) -> bool:
        return type(obj) is sys.modules["torch"].cuda.Stream

    def capture(self, obj: Any) -> object:
        return obj.priority if obj.cuda_stream else None

    def create(self, cls: Any, state: Any, existing: Any) -> object:
        if existing is not None and self.capture(existing) == state:
            return existing
        return sys.modules["torch"].cuda.default_stream() if state is None else cls(priority=state)


def register() -> None:
    """Register the rules by name, so that nothing is imported."""
    register_rule("torch.Event", _Events())
    register_rule("torch.cuda.streams.Stream", _Streams())
    register_rule("torch.cuda.graphs.CUDAGraph", _Graphs())
