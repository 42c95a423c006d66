"""`GraphWrappers`: has a library's wrappers capture their CUDA graphs again after each recovery.

Such a wrapper calls its function eagerly a few times, then captures it, and from then on replays it. The graph is only
a cache, so it may hold collectives. See "CUDA graphs" in `collectives/README.md`.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

from keepstep.transparent import backward_loss
from keepstep.transparent.collectives.graph_issuer import GraphIssuer
from keepstep.transparent.collectives.graphs import graph_table
from keepstep.transparent.collectives.issuer import Issuer
from keepstep.transparent.snapshot.type_rules.cuda_rules import forget_capture
from keepstep.transparent.tensors.optim import traits
from keepstep.transparent.tensors.optim.optimizers import tracked_optimizers
from keepstep.transparent.tensors.serving.gradients import note_overwritten
from keepstep.worker.session.faults import Faults

# The number of eager calls that a wrapper began with. It is an ordinary attribute, so snapshots carry it.
_EAGER_CALLS = "_keepstep_eager_calls"

_graphs: GraphIssuer | None = None
_faults: Faults | None = None
_is_in_call = False


def attach(issuer: Issuer, faults: Faults | None = None) -> None:
    """Start to control the wrappers and to check replays. Until then, and in model-aware mode, both work as under torchrun."""
    global _graphs, _faults
    _faults = faults
    _graphs = GraphIssuer(issuer)
    graph_table.on_replay = _graphs.replay_graph


def is_in_wrapper() -> bool:
    """Return whether the main thread runs code that a wrapper captures, now or in a later call."""
    return _is_in_call


class ProcessLocalAttribute:
    """An attribute that is stored outside its objects, so that no snapshot, restore or census sees it. Default: None."""

    def __init__(self) -> None:
        self.values: weakref.WeakKeyDictionary[object, Any] = weakref.WeakKeyDictionary()

    def __get__(self, owner: object, cls: type | None = None) -> Any:
        return self if owner is None else self.values.get(owner)

    def __set__(self, owner: object, value: Any) -> None:
        self.values[owner] = value


class GraphWrappers:
    """The wrappers of one library. Pass each of their calls through `call`.

    Args:
        countdown: The attribute with the number of eager calls that are left. Each such call decrements it.
        renew_pool: Replaces the graphs' shared memory pool, and returns the empty graph that keeps the new one alive.
        gradients_of: Returns the gradients that a wrapper keeps between steps, and that its replay overwrites.

    Attributes:
        graph: The attribute for a wrapper's graph. A wrapper captures if that is None and its countdown has ended.
    """

    def __init__(
        self,
        *,
        countdown: str,
        renew_pool: Callable[[], object] = lambda: None,
        gradients_of: Callable[[Any], Iterable[Tensor]] = lambda wrapper: (),
    ) -> None:
        self._countdown = countdown
        self._renew_pool = renew_pool
        self._gradients_of = gradients_of
        self._attributes: list[ProcessLocalAttribute] = []
        # Each wrapper's eager calls, by the number of the recovery that they have followed.
        self._eager_calls: weakref.WeakKeyDictionary[object, Counter[int]] = weakref.WeakKeyDictionary()
        self.graph = self.attribute()

    def attribute(self) -> ProcessLocalAttribute:
        """Return a new attribute for something that is dropped with the graphs, such as their inputs."""
        self._attributes.append(ProcessLocalAttribute())
        return self._attributes[-1]

    def call(self, original: Callable[..., Any], wrapper: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run the wrapper's `original` method, eagerly unless all ranks may use their graphs."""
        global _is_in_call
        graphs = _graphs
        if graphs is None or _is_in_call or threading.current_thread() is not threading.main_thread():
            return original(wrapper, *args, **kwargs)
        self._prepare(graphs, wrapper)
        is_training = torch.is_grad_enabled()
        faults = _faults if is_training and self.graph.values.get(wrapper) is not None else None
        recorder = backward_loss.recorder
        was_recording = recorder.is_recording
        # A replay calls no `backward()`. An eager call may repeat it, so both record the output as their loss.
        recorder.is_recording = False
        _is_in_call = True
        try:
            if faults is not None:
                faults.before_replay()
            output = original(wrapper, *args, **kwargs)
        finally:
            _is_in_call = False
            recorder.is_recording = was_recording
            graphs.end_graphed_call(self.graph.values.get(wrapper))
            forget_capture(self.graph.values.get(wrapper))
        if faults is not None:
            faults.after_replay(_all_gradients())
        loss = output[0] if isinstance(output, tuple) and output else output
        if was_recording and is_training and isinstance(loss, Tensor) and not loss.dim():
            recorder.add(loss)
        return output

    def _prepare(self, graphs: GraphIssuer, wrapper: Any) -> None:
        remaining = getattr(wrapper, self._countdown)
        needed = vars(wrapper).setdefault(_EAGER_CALLS, max(1, remaining))
        if graphs.begin_graphed_call():
            # A replacement has to compile and to initialize its libraries, and all ranks have to connect NCCL.
            recoveries = graphs.issuer.recoveries
            eager_calls = self._eager_calls.setdefault(wrapper, Counter())
            if not recoveries or eager_calls[recoveries] >= needed:
                note_overwritten(self._gradients_of(wrapper))
                return
            eager_calls[recoveries] += 1
        self._drop_graphs()
        setattr(wrapper, self._countdown, max(1, remaining))

    def _drop_graphs(self) -> None:
        """Drop the graphs of all wrappers. An eager call cannot use their pool, and may not fit beside it."""
        if all(graph is None for graph in self.graph.values.values()):
            return
        torch.cuda.synchronize()
        for attribute in self._attributes:
            attribute.values.clear()
        forget_capture(self._renew_pool())
        torch.cuda.empty_cache()


def _all_gradients() -> Iterator[Tensor]:
    for optimizer in tracked_optimizers():
        yield from traits.gradients_of(traits.parameters_of(optimizer))
