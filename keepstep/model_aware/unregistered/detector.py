"""Find values that change between iterations, are read before they are assigned, and are not registered."""

from __future__ import annotations

import ast
import inspect
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from types import CodeType, FrameType, FunctionType
from typing import Any

import torch

from keepstep.model_aware.loaders.components import is_map_loader
from keepstep.model_aware.loaders.generators import PipelineGenerators, base_loader
from keepstep.model_aware.state import objects
from keepstep.model_aware.state.objects import Path
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.state.variables import (
    OTHER_VARIABLES,
    TRAINING_VARIABLES,
    GlobalVariable,
    VariablePlace,
    is_plain,
    value_at,
)
from keepstep.model_aware.unregistered.dataflow import Dataflow, Sources
from keepstep.model_aware.unregistered.evidence import TrainingEvidence, locations_of
from keepstep.model_aware.unregistered.pipeline import SEQUENCE_FIX, PipelineState
from keepstep.worker.tensors.generators import is_generator

CLOCKS = (time.time, time.monotonic, time.perf_counter)
OPTIMIZERS = (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler)
IMPLICIT_METHODS = ("forward", "__call__", "__next__", "__getitem__", "__enter__", "__exit__")
LOADER_GENERATOR_FIX = "In the data pipeline, draw from the global torch, random or numpy generator, or seed it from the sample's index."


@dataclass(frozen=True, slots=True)
class SuspectedValue:
    """A value that appears to be unregistered state.

    Attributes:
        location: The loop's file and line.
        affects_training: It is used for something other than logging, which may still be harmless.
        is_known: The source shows that the update or an average of the weights is computed from it.
    """

    name: str
    location: str
    fix: str
    affects_training: bool
    is_known: bool = False


class Detector:
    """Compares snapshots of the loop that runs in `frame` or in one of its callers.

    Args:
        restored: The random generators that are restored with the loader's position.

    Raises:
        LookupError: If the loop's source is not available.
    """

    def __init__(
        self, frame: FrameType | None, protected: Protected, loader: Any, restored: Sequence[Any] = ()
    ) -> None:
        sources = Sources()
        while frame and not sources.loop(frame):
            frame = frame.f_back
        if frame is None or (loop := sources.loop(frame)) is None:
            raise LookupError("the training loop's source was not found")
        self._code = frame.f_code
        self._location = f"{frame.f_code.co_filename}:{loop.lineno}"
        self._protected, self._loader, self._restored = protected, loader, restored
        self._loader_generators: dict[str, tuple[Any, Any]] = {}
        self._walker = objects.ObjectWalker(frame.f_globals.get("__name__", "").partition(".")[0])
        roots = objects.variables(frame)
        clocks = {name for name, value in roots.items() if id(value) in map(id, CLOCKS)}
        functions, function_objects = self._functions(roots)
        self._flow = Dataflow(loop, functions, sources, clocks)
        modules = {id(one) for module in protected.modules.values() for one in module.modules()}
        self._models = {name for name, value in roots.items() if _wraps(value, modules)}
        optimizers = {name for name, value in roots.items() if issubclass(type(value), OPTIMIZERS)}
        self._evidence = TrainingEvidence(
            loop, functions, sources, models=self._models, optimizers=optimizers
        )
        self._walker.assigned = self._flow.assigned
        self._pipeline = None
        if is_map_loader(base_loader(loader)):
            self._pipeline = PipelineState(loader, loop, self._flow, sources)
        self._previous: dict[Path, tuple[str, Any]] = {}
        self._snapshots = 0
        self._reported: set[str] = set()
        self._carriers: dict[str, str] = {}  # for each variable that is restored, the name of its object
        # In a `while` loop, the statements before `next(steps)` have used the values that a recovery then replaces.
        if isinstance(loop, ast.For):
            self._carry_variables(frame, function_objects)

    def _carry_variables(self, frame: FrameType, functions: list[FunctionType]) -> None:
        """Have the numbers restored that the loop assigns, and that may affect training."""
        flow, evidence = self._flow, self._evidence
        places: dict[str, dict[str, VariablePlace]] = defaultdict(dict)
        first_values = objects.local_variables(frame)
        for name in sorted(evidence.assigners.keys() & flow.live - flow.timers - flow.zipped):
            is_loaders = self._pipeline is not None and self._pipeline.assigns(name)
            if is_loaders or not flow.affects_training(name) or evidence.guards_other_state(name):
                continue
            found = list(self._places_of(name, frame, functions))
            # The script may have other references to an object that the setup has made.
            values = (first_values.get(one) if isinstance(one, str) else value_at(one, None) for one in found)
            if found and all(map(is_plain, values)):
                carrier = TRAINING_VARIABLES if self._is_known({name}) else OTHER_VARIABLES
                self._carriers[name] = carrier
                places[carrier] |= {f"{name} {at}" if at else name: place for at, place in enumerate(found)}
        for carrier, labelled in places.items():
            variables = self._protected.carried[carrier] = self._protected.variables[carrier]
            variables.bind(frame.f_code, labelled)
            # They may differ by design. The extras of a rank's record have its own values, so nothing compares them.
            self._protected.diverged.known.add(carrier)

    def _places_of(
        self, name: str, frame: FrameType, functions: list[FunctionType]
    ) -> Iterator[VariablePlace]:
        """Yield each variable of this name that an iteration assigns."""
        assigners = self._evidence.assigners[name]
        namespaces: dict[int, dict[str, Any]] = {}
        code = frame.f_code
        if None in assigners and name in (*code.co_varnames, *code.co_cellvars, *code.co_freevars):
            yield name
        elif None in assigners:
            namespace = frame.f_globals if code.co_flags & inspect.CO_OPTIMIZED else frame.f_locals
            namespaces[id(namespace)] = namespace
        for function in (one for one in functions if one.__code__ in assigners):
            cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
            if name in cells:
                yield cells[name]
            else:
                namespaces[id(function.__globals__)] = function.__globals__
        yield from (GlobalVariable(namespace, name) for namespace in namespaces.values())

    def _is_known(self, locations: set[str]) -> bool:
        evidence = self._evidence
        return not locations.isdisjoint(evidence.trains) and not any(map(evidence.is_cache, locations))

    def _functions(self, roots: dict[str, Any]) -> tuple[dict[str, dict[CodeType, None]], list[FunctionType]]:
        """Map each key to the code of the user functions that using it may run, outermost first. Also list those."""
        found: dict[str, dict[CodeType, None]] = defaultdict(dict)
        functions: dict[FunctionType, None] = {}
        # An object is walked once, so wrappers and aliases of a model need its functions too.
        models = [name for name, value in roots.items() if issubclass(type(value), torch.nn.Module)]
        for path, value in self._walker.walk(roots, lambda *_: False):
            for function in self._walker.unwrap(value):
                functions[function] = None
                for key in path.keys:
                    found[key][function.__code__] = None
            for name, method in self._walker.methods(value):
                functions[method] = None
                keys = {f".{name}"}
                if name in IMPLICIT_METHODS:
                    keys.update(path.keys, *path.owners, models if name == "forward" else ())
                for key in keys:
                    found[key][method.__code__] = None
        return found, list(functions)

    def _registered(self) -> set[int]:
        protected = self._protected
        roots = [*protected.optimizers.values(), *objects.global_generators(), *self._restored]
        saved = {}
        for value in (*protected.others.values(), *protected.per_rank.values()):
            names = None if isinstance(value, torch.nn.Module) else self._walker.saved_attributes(value)
            if names is None:
                roots.append(value)
            else:
                saved[id(value)] = names
                roots += [one for name, one in objects.attributes(value).items() if name in names]
        self._walker.saved = saved
        tensors = list(protected.whole_tensors().values())
        tensors += [one.grad for one in tensors if one.is_leaf and one.grad is not None]
        for value in protected.per_rank.values():
            for one in (value, *objects.attributes(value).values()):
                if isinstance(one, torch.nn.Module):
                    tensors += [*one.parameters(), *one.buffers()]
        return objects.owned_ids(roots) | set(map(objects.storage_address, tensors))

    def check(self, frame: FrameType | None) -> list[SuspectedValue]:
        """Take a snapshot between two iterations, and return the suspects not reported before."""
        while frame and frame.f_code is not self._code:
            frame = frame.f_back
        if frame is None:
            return []
        protected, flow = self._registered(), self._flow
        registered = protected | objects.owned_ids([self._loader])

        def skip(path: Path, value: Any) -> bool:
            overwritten = path.keys & flow.assigned and not path.keys & flow.live
            if overwritten or objects.INSTRUMENTS.search(type(value).__name__):
                return True
            if path.text in self._carriers and self._protected.variables[self._carriers[path.text]].takes(
                value
            ):
                return True
            # A registered generator has no fingerprint, but its seed sequence may have one.
            return objects.identity(value) in registered and not is_generator(value)

        current = {}
        arrays = set()
        covered = {id(one) for module in self._protected.modules.values() for one in module.modules()}
        for path, value in self._walker.walk(objects.variables(frame), skip):
            written = any(f"{key}[]" in flow.assigned for key in path.keys)
            if id(value) not in covered and (
                fingerprint := objects.fingerprint(
                    value, registered, sample=".data" in flow.live, written=written
                )
            ):
                current[path] = fingerprint
                if objects.holds_array(value):
                    arrays.add(path)
                if fingerprint[0] == "module":
                    covered.update(map(id, value.modules()))
        found: dict[str, SuspectedValue] = {}
        for path, fingerprint in current.items():
            changed = path in self._previous and objects.differs(self._previous[path], fingerprint)
            suspect = self._classify(path, fingerprint[0], is_array=path in arrays) if changed else None
            if (
                suspect
                and suspect.name not in self._reported
                and (suspect.name not in found or _severity(suspect) > _severity(found[suspect.name]))
            ):
                found[suspect.name] = suspect
        for name in set(self._unrestored_generators()) - self._reported:
            found[name] = SuspectedValue(name, self._location, LOADER_GENERATOR_FIX, True, is_known=True)
        if self._pipeline is not None:
            for name, fix, affects in self._pipeline.check(protected, self._walker.saved):
                if name not in self._reported and (affects or name not in found):
                    is_known = affects and self._pipeline.reaches_batches(name)
                    found[name] = SuspectedValue(name, self._location, fix, affects, is_known)
        self._previous = current
        self._snapshots += 1
        self._reported.update(found)
        return list(found.values())

    def _unrestored_generators(self) -> list[str]:
        """Name the generators of a map-style loader that its worker processes use, or that it created late.

        A stream needs no such check, because its batches are verified after a restore.
        """
        loader = base_loader(self._loader)
        if not is_map_loader(loader):
            return []
        pipeline = PipelineGenerators(loader)
        if loader.num_workers > 0:
            return pipeline.drawn_from()
        before, restored = self._loader_generators, set(map(id, self._restored))
        self._loader_generators = {
            name: (one, objects.fingerprint(one, set()))
            for name, one in pipeline.found.items()
            if id(one) not in restored
        }
        return [
            name
            for name, (one, fingerprint) in self._loader_generators.items()
            if name in before and before[name][0] is one and before[name][1] != fingerprint
        ]

    def _classify(self, path: Path, kind: str, *, is_array: bool) -> SuspectedValue | None:
        flow, keys = self._flow, path.keys
        lineage = keys.union(*path.owners)
        locations = locations_of(path.text, self._models)
        is_known = self._is_known(locations)
        if kind in ("generator", "sequence", "iterator"):
            if (kind == "iterator" and not keys & flow.live) or (kind == "sequence" and keys & flow.reset):
                return None
            return SuspectedValue(path.text, self._location, _fix(path.text, kind), True, is_known)
        if self._snapshots == 1 and (path.owners or not flow.varies(path.text)):
            return None  # lazy initialization, which a replacement repeats
        is_item = path.text.endswith("]")
        if not lineage & flow.live or (kind == "scalar" and not is_item and not lineage & flow.assigned):
            return None  # changed by a thread or a signal handler
        used = keys & flow.live or (lineage if is_item or kind == "tensor" else keys)
        affects = path.text in self._walker.read_by_library or any(map(flow.affects_training, used))
        timed = (keys | {f"{key}[]" for key in keys}) & flow.timers
        # An average of the weights is a result of training, even if the loop never uses it.
        affects |= is_array and not timed and any(map(flow.accumulates, lineage if is_item else used))
        if (timed and kind in ("scalar", "container")) or (
            not affects and lineage & (flow.possible_timers | flow.logged)
        ):
            return None
        name = re.sub(r"(\[[^\]]*\])+$", "", path.text)
        if kind == "module" or (is_array and is_item):
            is_known |= not self._evidence.averages.isdisjoint({*locations, name})
        fix = _fix(name, "zipped" if name in flow.zipped else kind)
        return SuspectedValue(name, self._location, fix, affects or is_known, is_known and not timed)


def _severity(suspect: SuspectedValue) -> int:
    return suspect.affects_training + suspect.is_known


def _wraps(value: Any, modules: set[int]) -> bool:
    """Return whether a value is a module with one of these IDs, or has one as its child, as DDP does."""
    return issubclass(type(value), torch.nn.Module) and not modules.isdisjoint(
        map(id, (value, *value.children()))
    )


def _fix(name: str, kind: str) -> str:
    if kind == "generator":
        return f"Register it: run.protect(per_rank={{{name!r}: {name}}})."
    if kind == "sequence":
        return SEQUENCE_FIX
    if kind == "module":
        return f"Add {name} to run.protect(...), under per_rank= if it differs between ranks."
    if kind == "iterator":
        return "Pass its loader or iterable to run.steps(...) and take the batch from `with step as batch`."
    if kind == "zipped":
        return "Use step.index instead of enumerate(), and run.steps(loader) instead of zip()."
    if "." in name:
        return (
            "Register its owner with run.protect(per_rank={...}), and include it in the owner's state_dict() and "
            "load_state_dict(). In a registered module, use a buffer or get_extra_state(). "
            "Or compute it from step.number."
        )
    return (
        f"Keep it in a dict: state = {{{name!r}: {name}}}; run.protect(per_rank={{'state': state}}). "
        f"Then use state[{name!r}] in the loop, and update it before optimizer.step()."
    )
