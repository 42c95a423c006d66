"""Names the way out for environments of reinforcement learning whose state no snapshot can hold.

Gymnasium's wrappers, its `SyncVectorEnv` and its environments need no support. They are copied attribute by attribute,
so their pickles, which hold only the constructor's arguments, are never used.
"""

from __future__ import annotations

from typing import Any

from keepstep.patching.declarations import Integration
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule

_USE_SYNC = 'Use gymnasium.vector.SyncVectorEnv, or pass vectorization_mode="sync" to make_vec().'
_BOX2D_ENVIRONMENTS = ("bipedal_walker.BipedalWalker", "car_racing.CarRacing", "lunar_lander.LunarLander")


class _Unsupported(SnapshotRule):
    """Reports an environment once, instead of each pipe or native object in it."""

    def __init__(self, reason: str, fix: str) -> None:
        self._reason = reason
        self._fix = fix

    def capture(self, obj: Any) -> object:
        raise UncopyableError(f"this {type(obj).__name__} {self._reason}", self._fix)


def _declare() -> None:
    register_rule(
        "gymnasium.vector.async_vector_env.AsyncVectorEnv",
        _Unsupported("keeps its environments in other processes", _USE_SYNC),
    )
    register_rule(
        "ale_py.vector_env.AtariVectorEnv",
        _Unsupported(
            "cannot save its emulators",
            f"{_USE_SYNC} The wrappers AtariPreprocessing and FrameStackObservation do its preprocessing.",
        ),
    )
    in_box2d = _Unsupported(
        "runs in Box2D, which cannot save its state",
        "Create and close the environments in a function that collects whole episodes, or use model-aware mode.",
    )
    for name in _BOX2D_ENVIRONMENTS:
        register_rule(f"gymnasium.envs.box2d.{name}", in_box2d)


INTEGRATIONS = (
    Integration(
        name="Gymnasium",
        distributions=("gymnasium",),
        tested=("1.4",),
        purpose="Names the alternative to an environment that cannot be saved.",
        declare=_declare,
    ),
)
