"""Matplotlib: figures that a script keeps across steps."""

from __future__ import annotations

import weakref
from typing import Any

from keepstep.patching.declarations import Integration
from keepstep.transparent.census.exemptions import exempt
from keepstep.transparent.snapshot.rules import SnapshotRule, register_rule


class _FigureRenderers(SnapshotRule):
    """The pixels of a Matplotlib figure that has been drawn."""

    why_rest_is_left_out = "its constructor builds it again"

    def __init__(self) -> None:
        self._pixels: weakref.WeakKeyDictionary[Any, bytes] = weakref.WeakKeyDictionary()

    def capture(self, obj: Any) -> object:
        pixels = obj.buffer_rgba().tobytes()
        if self._pixels.get(obj) != pixels:  # the object of the last capture needs no new page
            self._pixels[obj] = pixels
        return obj.width, obj.height, obj.dpi, self._pixels[obj]

    def create(self, cls: type, state: Any, existing: Any) -> object:
        return cls(*state[:3])

    def restore(self, obj: Any, state: Any) -> None:
        obj.buffer_rgba().cast("B")[:] = state[3]


def _declare() -> None:
    register_rule("matplotlib.backends.backend_agg.RendererAgg", _FigureRenderers())
    exempt("matplotlib.text._get_text_metrics_function", "a cache of the sizes of texts")
    exempt("matplotlib.pyplot._backend_mod", "the backend that rcParams names, loaded at the first plot")


INTEGRATIONS = (
    Integration(
        name="Matplotlib",
        distributions=("matplotlib",),
        tested=("3.11",),
        purpose="Restores figures that have been drawn.",
        declare=_declare,
    ),
)
