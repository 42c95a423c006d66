"""State that was registered as replicated but differs between ranks, exposed as one per-rank object."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Protocol

from torch import Tensor

from keepstep.core.replicas.comparison import list_names
from keepstep.model_aware.state import stateful
from keepstep.model_aware.state.optimizers import Shape, fits
from keepstep.worker.session.inexact import InexactReasons

DIVERGED = "state that differs between ranks"  # its name among the per-rank objects


class StateRegistry(Protocol):
    """The part of `Protected` that `Diverged` uses."""

    per_rank: dict[str, Any]

    def tensors(self) -> dict[str, Tensor]: ...

    def objects(self) -> dict[str, Any]: ...

    def spec(self) -> dict[str, Shape]: ...

    def ensure(self, spec: Mapping[str, Shape], /) -> dict[str, Tensor]: ...

    @property
    def inexact(self) -> InexactReasons: ...


class Diverged:
    """Saves and loads named tensors and objects of a `Protected`.

    Attributes:
        known: Every name that is known to differ.
        names: Those of them that this object backs up.
        pending: Names found to differ, to be handled at the next step boundary. Any thread may append.
    """

    def __init__(self, protected: StateRegistry) -> None:
        self._protected = protected
        self.known: set[str] = set()
        self.names: set[str] = set()
        self.pending: deque[str] = deque()

    def add(self, names: Iterable[str]) -> None:
        """Include these names in the rank's record from now on."""
        self.names.update(names)
        self.known |= self.names
        if self.names:
            self._protected.per_rank[DIVERGED] = self

    def state_dict(self) -> dict[str, Any]:
        tensors, objects = self._protected.tensors(), self._protected.objects()
        return {
            "tensors": {name: one for name, one in tensors.items() if name in self.names},
            "objects": {name: stateful.snapshot(one) for name, one in objects.items() if name in self.names},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        protected = self._protected
        tensors, objects = protected.tensors(), protected.objects()
        spec = {name: (str(one.dtype), tuple(one.shape)) for name, one in state["tensors"].items()}
        if not all(name in tensors and fits(tensors[name], shape) for name, shape in spec.items()):
            tensors = protected.ensure(protected.spec() | spec)
        for name in spec.keys() & tensors.keys():
            # Through .data, because a new version would count as a change made during the step.
            tensors[name].data.copy_(state["tensors"][name])
        for name in state["objects"].keys() & objects.keys():
            stateful.restore(objects[name], state["objects"][name])
        saved = {*spec, *state["objects"]}
        self.add(saved)
        if missing := sorted(saved - tensors.keys() - objects.keys()):
            protected.inexact.mark_wrong(
                f"the replacement has not registered {list_names(missing)}: with init(symmetric=True), register it "
                "on every rank"
            )
