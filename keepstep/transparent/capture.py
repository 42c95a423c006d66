"""Captures and restores a rank's whole state at a commit point: stack, heap, tensors and process groups."""

from __future__ import annotations

import dataclasses
import itertools
import sys
import traceback
from collections import Counter
from dataclasses import dataclass
from types import FrameType
from typing import Any, NamedTuple, cast

import torch
from torch.optim import Optimizer

from keepstep.transparent import loaders, sandbox
from keepstep.transparent.collectives import Collectives
from keepstep.transparent.device_wait import DeviceWait
from keepstep.transparent.external import service as external_resources
from keepstep.transparent.problems import InexactRestoreError, Problem
from keepstep.transparent.process import clocks
from keepstep.transparent.records import CommitRecord, CommitState, WarmupRoute, Waypoint
from keepstep.transparent.sandbox.file_clock import dividing_time_ns
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.transparent.sandbox.inputs.watch import RankInputs
from keepstep.transparent.sandbox.network.answers import answer_log
from keepstep.transparent.snapshot import Heap, Image
from keepstep.transparent.snapshot.images.image import without_data
from keepstep.transparent.snapshot.interpreter.stack import Stack
from keepstep.transparent.tensors import NoReplica, TensorState
from keepstep.transparent.tensors.optim import traits
from keepstep.worker.process.devices import has_current_context
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.tensors import generators

MAX_WAYPOINTS = 64
_ARGUMENTS_TAG = "arguments"
_MAX_STEP_WRAPPERS = 4  # frames between a call of `step()` and the hook, such as a scheduler's

OUTSIDE_SCRIPT = Problem(
    "optimizer.step()",
    "it is not called from the script's main module",
    "Train in the main thread, and not from an exit handler.",
)
TOO_MANY_PHASES = Problem(
    "optimizer.step()",
    f"it has been called from more than {MAX_WAYPOINTS} different places or on as many optimizers",
    "Reuse the optimizer, or run each phase as a job of its own.",
)
UNREACHABLE = Problem(
    "optimizer.step()",
    "a replacement cannot reach this call, because the step that led to it could not be captured",
    "Fix the problem that was reported for that step.",
)


class StepInputs(NamedTuple):
    """The values that the script passes to an update. A replacement uses the lost rank's, not those of its warm-up.

    Attributes:
        loss: What the closure of `step()` has returned.
        arguments: The positional and keyword arguments of a `step()` without a closure, if it has any.
    """

    loss: object = None
    arguments: tuple[tuple[Any, ...], dict[str, Any]] | None = None

    def to_stored(self) -> object:
        """Return the one value that snapshots hold for both fields."""
        return self.loss if self.arguments is None else (_ARGUMENTS_TAG, *self.arguments)

    @classmethod
    def from_stored(cls, stored: Any, *, has_closure: bool) -> StepInputs:
        """Decode a result of `to_stored`. A closure may return any value, even one that looks like arguments."""
        match stored:
            case (str(tag), args, kwargs) if tag == _ARGUMENTS_TAG and not has_closure:
                return cls(arguments=(args, kwargs))
        return cls(loss=stored)


class CommitExtras(NamedTuple):
    """The state that a heap's snapshot holds beside the script's variables. Checkpoints fix its stored form."""

    inputs: StepInputs
    resources: external_resources.ResourceState
    optimizer_traits: list[traits.OptimizerTraits]
    running_saves: dict[str, Any]

    def to_stored(self) -> tuple[object, ...]:
        """Return a flat tuple. It ends with `running_saves` only if the script has made an asynchronous save."""
        saves = [self.running_saves] if self.running_saves else []
        return (self.inputs.to_stored(), self.resources, *self.optimizer_traits, *saves)

    @classmethod
    def from_stored(cls, stored: object, *, has_closure: bool) -> CommitExtras:
        """Decode a result of `to_stored`."""
        inputs, resources, *rest = cast(tuple[Any, ...], stored)
        # An optimizer's traits are a tuple, so a dict can only be the saves.
        running_saves = rest.pop() if rest and isinstance(rest[-1], dict) else {}
        return cls(
            inputs=StepInputs.from_stored(inputs, has_closure=has_closure),
            resources=resources,
            optimizer_traits=rest,
            running_saves=running_saves,
        )


NO_INPUTS = StepInputs()


@dataclass(frozen=True, slots=True)
class CommitPoint:
    """A call of `optimizer.step()` by the frame `caller`.

    Attributes:
        has_arguments: Whether it passes anything but a closure.
    """

    optimizer: Optimizer
    caller: FrameType
    inputs: StepInputs = NO_INPUTS
    has_arguments: bool = False
    has_closure: bool = False

    def stack(self) -> list[FrameType]:
        """Return the frames from the main module's to the caller. Empty if the main module is not running."""
        frames: list[FrameType] = []
        frame: FrameType | None = self.caller
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
        frames.reverse()
        main = vars(sys.modules["__main__"])
        for depth, frame in enumerate(frames):
            # With `python -m`, the command that starts Keepstep has the same globals.
            if frame.f_globals is main and frame.f_code.co_filename != "<string>":
                return frames[depth:]
        return []

    def initializes_state(self) -> bool:
        """Return whether this is the empty update with which a checkpoint's save or load creates optimizer state."""
        callers = itertools.islice(traceback.walk_stack(self.caller), _MAX_STEP_WRAPPERS)
        return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in callers)

    def initializes_state_from_c(self) -> bool:
        """Return whether this is the empty update with which a checkpoint's load creates state, beneath a loop in C.

        No snapshot can be taken there, so no warm-up could pass it as a commit point. Without such a loop, stored
        checkpoints rely on it as a waypoint.
        """
        return self.initializes_state() and bool(Stack().problems(self.stack()))


@dataclass(frozen=True, slots=True)
class Captured:
    """The result of a capture. `native` is that of its heap's `Snapshot`."""

    state: CommitState
    native: Counter[str]
    problems: tuple[Problem, ...]


class ScriptState:
    """The state of the script in this process."""

    def __init__(self, heap: Heap, tensors: TensorState, collectives: Collectives) -> None:
        self.heap = heap
        self.tensors = tensors
        self.collectives = collectives
        self._sites: set[str] = set()

    def capture(self, point: CommitPoint, step: int, device_wait: DeviceWait | None = None) -> Captured:
        """Capture the state at commit point `step`. No element of a tensor is read before `device_wait` has ended."""
        # A warm-up or a drill waits here. A pending copy to the host, or a kernel on another stream, would be missing
        # from its capture, and would overwrite what a restore has written.
        if device_wait is None and has_current_context():
            torch.cuda.synchronize()
        stack = point.stack()
        self.tensors.capture.before_capture(point.optimizer, stack)
        extras = CommitExtras(
            inputs=point.inputs,
            resources=external_resources.capture(),
            optimizer_traits=self.tensors.capture.optimizer_traits(),
            running_saves=self.collectives.saves.capture(),
        )
        wait = None if device_wait is None else device_wait.finish_within_capture
        try:
            snapshot = self.heap.capture(stack, extras.to_stored(), wait)
            if wait is not None:
                wait()  # a walk that has failed may not have got that far
        except BaseException:
            self.tensors.capture.abandon_capture()
            raise
        pages, tensor_problems = self.tensors.capture.after_capture()
        site = f"{snapshot.site}/{self.tensors.capture.optimizer_key(point.optimizer)}"
        if site not in self._sites:
            self._sites.add(site)
            self.heap.mark_established()
        state = CommitState(
            step=step,
            site=site,
            heap=snapshot.pages,
            tensors=pages,
            groups=self.collectives.groups.state(),
            clocks=clocks.read(),
            timers={} if sandbox.active() else script_timers.capture(),
        )
        problems = (*snapshot.problems, *tensor_problems) if stack else (OUTSIDE_SCRIPT,)
        return Captured(state, snapshot.native, problems)

    def restore(
        self, point: CommitPoint, state: CommitState, image: Image, *, final: bool
    ) -> tuple[StepInputs, str]:
        """Take on `state`, right after a capture at `point`. Raises RestoreError.

        `final` is False for a waypoint, whose tensors keep their contents.

        Returns:
            The inputs of the update, and how the restored state differs from `state`, if it does.
        """
        if final:  # first, because the heap waits for the threads that had ended on the lost rank
            script_timers.restore(state.timers)
        loaders.before_restore()
        external_resources.before_restore()
        self.tensors.restore.begin_restore(state.tensors, point.optimizer, final=final)
        try:
            with loaders.without_exit_waits():
                extra = self.heap.restore(image, point.stack(), state.clocks)
            inexact_reason = ""
        except InexactRestoreError as error:  # giving up would lose the job, often over a harmless detail
            extra = error.extra
            inexact_reason = str(error)
        extras = CommitExtras.from_stored(extra, has_closure=point.has_closure)
        self.collectives.saves.restore(extras.running_saves, final=final)
        traits.adopt(extras.optimizer_traits)
        # A client may draw random numbers when it connects, and the lost rank did not connect here.
        generator_state = generators.host_state()
        external_resources.after_restore(extras.resources)
        generators.set_host_state(generator_state)
        self.collectives.groups.load_state(state.groups)
        return extras.inputs, inexact_reason


class RouteTracker:
    """Builds a live rank's records, and keeps the waypoints that a warm-up would need."""

    def __init__(
        self, collectives: Collectives, inputs: RankInputs | None = None, *, keeps_first_heaps: bool = False
    ) -> None:
        self._inputs = inputs
        self._collectives = collectives
        self._keeps_first_heaps = keeps_first_heaps
        self._route = WarmupRoute()
        self._previous: CommitState | None = None  # None if it cannot be restored
        self._unreachable: dict[str, Problem] = {}  # by site

    @property
    def waypoint_count(self) -> int:
        """The number of earlier snapshots that a warm-up restores."""
        return len(self._route.waypoints)

    def resume(self, record: CommitRecord) -> None:
        """Continue from the record of the worker that this one replaces."""
        self._route = record.route
        self._previous = record.state

    def extend_setup(self) -> None:
        """Let warm-ups see the files that the job has created until now, as they see those of its setup."""
        if self._route.files:
            history = History.decode(self._route.files)
            history = dataclasses.replace(history, first_commit_ns=dividing_time_ns(history.directories))
            self._route = dataclasses.replace(self._route, files=history.encode())

    def release(self) -> None:
        """Free the waypoints and the results of the setup. No record follows."""
        self._route = WarmupRoute()
        self._previous = None

    def skip(self) -> None:
        """Note a commit point without a capture."""
        self._previous = None

    def record(self, captured: Captured) -> tuple[CommitRecord, tuple[Problem, ...]]:
        """Return the record of a capture, and what keeps it from being restored. Call once per commit point."""
        route = self._route
        state = captured.state
        new_site = state.site not in route.sites and len(route.sites) <= MAX_WAYPOINTS
        if state.step == 0:
            results = self._collectives.take_results()
            files = sandbox.record_first_commit()
            route = WarmupRoute(
                setup_results=results,
                files=files,
                inputs=input_recorder.encoded(),
                sites=(state.site,),
                native=captured.native,
            )
        elif new_site or (captured.native - route.native and self._can_add_waypoint()):
            route = self._with_waypoint(captured, new_site=new_site)
        if state.step == 0 or len(route.waypoints) > len(self._route.waypoints):
            answer_log.extend_route()
        if route.answers is not answer_log.route:
            route = dataclasses.replace(route, answers=answer_log.route)
        if new_site and self._keeps_first_heaps and state.heap:
            heaps = {**route.first_heaps, state.site: without_data(state.heap)}
            route = dataclasses.replace(route, first_heaps=heaps)
        if self._inputs is not None:
            route = self._with_inputs(route, self._inputs)
        problems = captured.problems
        if unbuildable := captured.native - route.native:
            problems += (_unbuildable(min(unbuildable), len(route.waypoints)),)
        restorable = all(isinstance(problem, NoReplica) for problem in problems)
        self._route = route
        self._previous = state if restorable else None
        unreachable = self._unreachable.get(state.site) if state.site in route.sites else TOO_MANY_PHASES
        return CommitRecord(state, route), problems + ((unreachable,) if unreachable else ())

    def _with_inputs(self, route: WarmupRoute, inputs: RankInputs) -> WarmupRoute:
        process_inputs().reads.end_segment(is_waypoint=len(route.waypoints) > len(self._route.waypoints))
        files = inputs.completed(route.files)
        held_files = process_inputs().reads.held.page()
        if files is route.files and held_files is route.held_files:
            return route
        return dataclasses.replace(route, files=files, held_files=held_files)

    def _can_add_waypoint(self) -> bool:
        return self._previous is not None and len(self._route.waypoints) < MAX_WAYPOINTS

    def _with_waypoint(self, captured: Captured, *, new_site: bool) -> WarmupRoute:
        route = self._route
        site = captured.state.site
        waypoints = route.waypoints
        if self._previous is None:
            self._unreachable[site] = UNREACHABLE
        else:
            waypoints += (
                Waypoint(start=self._previous, results=self._collectives.take_results(), leads_to=site),
            )
        sites = (*route.sites, site) if new_site else route.sites
        native = captured.native if new_site else captured.native | route.native
        return dataclasses.replace(route, waypoints=waypoints, sites=sites, native=native)


def _unbuildable(type_name: str, waypoints: int) -> Problem:
    cause = "the state before that step could not be captured"
    if waypoints >= MAX_WAYPOINTS:
        cause = f"more than {MAX_WAYPOINTS} steps have made such objects"
    return Problem(
        f"a new {type_name}",
        f"a replacement can only get it by running the step that made it, and {cause}",
        "Create them before training, delete each before the next optimizer.step(), or turn off the feature that "
        "makes them.",
    )
