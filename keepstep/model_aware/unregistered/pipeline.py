"""Find state in a map-style dataset or collator that a recovery does not restore: counters and curricula.

Caches also change while loading, but they do not change the batches. So a value that the pipeline assigns counts
only if it is a number computed from its own earlier value. A value that the loop assigns always counts.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from types import CodeType
from typing import Any

from keepstep.model_aware.loaders.components import is_prepared
from keepstep.model_aware.loaders.generators import PipelineGenerators, base_loader
from keepstep.model_aware.state import objects
from keepstep.model_aware.state.objects import Path
from keepstep.model_aware.unregistered.dataflow import Dataflow, Sources
from keepstep.model_aware.unregistered.evidence import TrainingEvidence

ENTRY_METHODS = ("__getitem__", "__getitems__", "__call__", "forward")
REGISTER_FIX = (
    "Keep it in a dict that is registered in run.protect(per_rank={...}), "
    "or give its owner state_dict() and load_state_dict() and register that."
)
DERIVE_FIX = (
    "A loader with workers or from Accelerate reads ahead, so registering the value does not restore it. "
    "Compute it from the sample's index, or apply it to the batch in the loop."
)
SEQUENCE_FIX = (
    "Its position cannot be registered. Derive it from step.index or the sample's index each time, as in "
    "SeedSequence([seed, step.index]) or engine.reset().fast_forward(step.index * n)."
)


class PipelineState:
    """Compares snapshots of the objects that a map-style loader reaches.

    Args:
        loop: The training loop's source.
        loop_flow: The training loop's data flow.
    """

    def __init__(self, loader: Any, loop: ast.AST, loop_flow: Dataflow, sources: Sources) -> None:
        self._loader, self._loop_flow = loader, loop_flow
        self._has_workers = base_loader(loader).num_workers > 0
        # Such a loader has used the state for later batches by the time the state is saved.
        self._reads_ahead = self._has_workers or is_prepared(loader)
        self._walker = objects.ObjectWalker("__main__")
        self._previous: dict[Path, tuple[str, Any]] = {}
        functions: dict[str, dict[CodeType, None]] = defaultdict(dict)
        for name, value in PipelineGenerators(loader).visited.items():
            for function in self._walker.unwrap(value):
                # A function that is held in an attribute or item may be called by a library.
                functions[name if name.isidentifier() else "load"][function.__code__] = None
            for key, method in self._walker.methods(value):
                functions["load" if key in ENTRY_METHODS else f".{key}"][method.__code__] = None
        self._flow = Dataflow(_loop_over("train(load())"), functions, sources, set())
        evidence = TrainingEvidence(_loop_over("backward(load())"), functions, sources)
        # The source does not tell which stage of the pipeline an attribute belongs to.
        self._in_batches = {
            location.rpartition(".")[2] for location in evidence.trains if not evidence.is_cache(location)
        }
        # The cursor repeats its own calls of set_epoch() on a replacement, but not the loop's.
        epoch_call = "pass" if "set_epoch" in ast.unparse(loop) else "sampler.set_epoch()"
        self._set_per_epoch = Dataflow(_loop_over(epoch_call), functions, sources, set()).assigned

    def assigns(self, name: str) -> bool:
        """Return whether loading a batch assigns a variable."""
        return name in self._flow.assigned

    def reaches_batches(self, path: str) -> bool:
        """Return whether the batches are known to be computed from the value that `check` has named."""
        return path.rpartition(".")[2] in self._in_batches

    def check(
        self, registered: set[int], saved: Mapping[int, Collection[str]]
    ) -> Iterator[tuple[str, str, bool]]:
        """Take a snapshot, and yield each suspect's name, its fix, and whether it affects training.

        Args:
            registered: The identities of the registered objects.
            saved: The attributes that a registered object saves, by its ID.
        """
        visited = PipelineGenerators(self._loader).visited
        # Start at each stage, because the walker does not enter a library's wrappers such as Subset.
        roots = {
            name: value
            for name, value in visited.items()
            if self._walker.unwrap(value) or any(self._walker.methods(value))
        }
        self._walker.saved = saved
        unregistered = {
            path for path, _ in self._walker.walk(roots, lambda _, one: objects.identity(one) in registered)
        }
        self._walker.saved = {}
        previous, self._previous = self._previous, {}
        for path, value in self._walker.walk(roots, lambda *_: False):
            is_registered = path not in unregistered
            if not path.keys & self._flow.live or (is_registered and not self._reads_ahead):
                continue
            fingerprint = objects.fingerprint(value, set())
            if fingerprint is None or fingerprint[0] not in ("scalar", "tensor", "container", "sequence"):
                continue
            self._previous[path] = fingerprint
            changed = previous.get(path, fingerprint) != fingerprint
            affects = self._effect(path, value, fingerprint[0], changed=changed, is_registered=is_registered)
            if affects is not None:
                fix = DERIVE_FIX if self._reads_ahead else REGISTER_FIX
                yield path.text, SEQUENCE_FIX if fingerprint[0] == "sequence" else fix, affects

    def _effect(
        self, path: Path, value: Any, kind: str, *, changed: bool, is_registered: bool
    ) -> bool | None:
        """Return whether the value affects training, or None if it is not state."""
        flow, loop_flow = self._flow, self._loop_flow
        keys = path.keys | {f"{key}[]" for key in path.keys}
        if kind == "sequence":
            return True if changed and not keys & flow.reset else None
        if keys & (flow.timers | self._set_per_epoch):
            return None
        affects = any(map(flow.affects_training, keys))
        if type(value) in (int, float, bool) and any(map(flow.accumulates, keys)):
            if self._has_workers:  # it changes only in their copies
                return affects or None
            affects |= is_registered or any(map(loop_flow.affects_training, keys & loop_flow.live))
            return affects if changed else None
        if not changed:
            return None
        is_attribute = kind == "scalar" and not path.text.endswith("]")
        set_by_loop = not keys & flow.assigned and (is_attribute or bool(keys & loop_flow.assigned))
        return True if is_registered or (set_by_loop and affects) else None


def _loop_over(statement: str) -> ast.For:
    loop = ast.parse(f"for _ in (): {statement}").body[0]
    assert isinstance(loop, ast.For)
    return loop
