"""`GraphTable`: the collectives that each CUDA graph holds, and the check before every replay.

A graph repeats what it has captured: the faked collectives of a warm-up, or real ones on the communicators of one
generation. A rank must replay neither the former, nor the latter in another generation. That is checked in
`CUDAGraph.replay` itself, so it does not depend on who owns the graph. See "CUDA graphs" in README.md.
"""

from __future__ import annotations

import functools
import threading
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.collectives.connections.direct import DirectRoute
from keepstep.transparent.snapshot.type_rules.cuda_rules import count_capture

FAKED = "the script needs a CUDA graph that its warm-up has captured, in which the collectives are faked"
OUTDATED = "the script replays a CUDA graph whose collectives use the communicators from before a recovery"


class CapturedCall(NamedTuple):
    """A collective in a graph. It holds no tensor, whose memory the graph could then not reuse."""

    route: DirectRoute
    name: str
    output_bytes: int


@dataclass(slots=True)
class GraphContents:
    """The collectives of one capture.

    Attributes:
        first_calls: The first real one of each channel.
        counts: The number of real ones, by channel.
        lock: Held during a replay, and while another thread destroys the graph.
    """

    has_faked: bool = False
    first_calls: dict[str, CapturedCall] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def why_not_replayable(self) -> str | None:
        """Return why a rank must not replay the graph."""
        if self.has_faked:
            return FAKED
        return OUTDATED if any(call.route.link.is_closed for call in self.first_calls.values()) else None


class GraphTable:
    """The graphs of this process.

    Attributes:
        on_replay: Gets the contents of a graph that has collectives, and the function that replays it.
        has_unseen_fakes: Native code has captured a faked collective, in a graph whose replays cannot be checked.
    """

    def __init__(self) -> None:
        self.on_replay: Callable[[GraphContents, Callable[[], None]], None] = lambda _, replay: replay()
        self.has_unseen_fakes = False
        self._contents: weakref.WeakKeyDictionary[Any, GraphContents] = weakref.WeakKeyDictionary()
        # Other streams and threads can join a capture, so a collective counts for all that are running.
        self._capturing: weakref.WeakSet[Any] = weakref.WeakSet()

    def install(self) -> None:
        """Patch `torch.cuda.CUDAGraph`. Call once, before the script can capture."""
        torch_patches.method(torch.cuda.CUDAGraph, "capture_begin", self.capture_begin)
        torch_patches.method(torch.cuda.CUDAGraph, "capture_end", self.capture_end)
        torch_patches.method(torch.cuda.CUDAGraph, "replay", self.replay)

    def capture_begin(self, original: Callable[..., None], graph: Any, /, *args: Any, **kwargs: Any) -> None:
        original(graph, *args, **kwargs)
        count_capture(graph)
        self._contents[graph] = GraphContents()
        self._capturing.add(graph)

    def capture_end(self, original: Callable[..., None], graph: Any, /, *args: Any, **kwargs: Any) -> None:
        try:
            original(graph, *args, **kwargs)
        finally:
            self._capturing.discard(graph)

    def replay(self, original: Callable[..., None], graph: Any, /, *args: Any, **kwargs: Any) -> None:
        contents = self._contents.get(graph)
        if contents is not None and (contents.has_faked or contents.counts):
            self.on_replay(contents, functools.partial(original, graph, *args, **kwargs))
        else:
            original(graph, *args, **kwargs)

    def capturing(self) -> list[Any]:
        """Return the graphs that are being captured, except by native code."""
        return list(self._capturing)

    def add_faked(self) -> None:
        """Note that a warm-up fakes a collective during a capture."""
        self.has_unseen_fakes |= not self._capturing
        for graph in self.capturing():
            self._contents[graph].has_faked = True

    def add(self, call: CapturedCall) -> None:
        """Note that a real collective is being captured."""
        for graph in self.capturing():
            contents = self._contents[graph]
            contents.first_calls.setdefault(call.route.channel, call)
            contents.counts[call.route.channel] += 1

    def destroyer_of(self, graph: Any) -> Callable[[], None]:
        """Return a function with which any thread can destroy `graph`. It does not keep the graph alive."""
        reference = weakref.ref(graph)
        lock = self._contents[graph].lock

        def destroy() -> None:
            with lock:
                if (alive := reference()) is not None:
                    alive.reset()  # CUDA frees a running graph once it has ended

        return destroy


graph_table = GraphTable()
