"""`ThreadSurvey`: finds the threads that no snapshot holds, but that share state with the script.

A replacement keeps its warm-up's threads, whose variables belong to the first step. The script cannot tell if such a
thread only reads its objects or takes work from a queue. A thread that prefetches for it is a problem, and one that
may change any other captured object is an omission.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import itertools
import queue
import sys
import threading
import weakref
from array import array
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from types import CodeType, CoroutineType, FrameType, FunctionType, GeneratorType, MethodType
from typing import Any

from keepstep.transparent.problems import Problem
from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.comparison import paths, routes
from keepstep.transparent.snapshot.interpreter.thread_effects import (
    MAX_OBJECTS,
    ThreadEffects,
    class_attribute,
    is_iterator,
    is_searched,
    package_of,
    variables_of,
)
from keepstep.transparent.snapshot.modules import (
    class_location,
    is_user_namespace,
    namespace_of,
    type_name,
)
from keepstep.transparent.snapshot.walker import HeapWalker

PERIOD_CAPTURES = 16
_MAX_NAMED = 3
#: Why the script cannot tell that a replacement keeps its own threads of these modules.
_HARMLESS = {
    "they are Keepstep's, or restored by its loaders and integrations": """keepstep torch.utils.data._utils.pin_memory
        torch.distributed.checkpoint olmo_core.train streaming.base""",
    "they draw progress bars": """tqdm._monitor rich lightning.pytorch.callbacks.progress
        pytorch_lightning.callbacks.progress""",
    "they report metrics and logs": """logging mlflow opentelemetry.sdk prometheus_client sentry_sdk.worker tensorboard
        tensorboardX transformers.trainer_utils wandb""",
    "they serve requests whose callers wait or hold a future": """fsspec.asyn huggingface_hub multiprocessing.queues
        torch._inductor""",
}
_HARMLESS_PREFIXES = tuple(f"{name}." for names in _HARMLESS.values() for name in names.split())
# These run other people's code.
_WRAPPERS = (
    "keepstep.patching.",
    "keepstep.transparent.loaders.prefetching.discovery.",
    "keepstep.transparent.process.executor_tasks.",
    "keepstep.transparent.step_values.",
)
_TIMER = "Timer.run"
_EVENT_LOOP = "BaseEventLoop.run_forever"
_POOL_MODULES = ("concurrent.futures.thread", "multiprocessing.pool")
_FIX = (
    "Use a torch.utils.data.DataLoader with num_workers > 0 instead, or iterate over a loader that starts the thread "
    "itself and has state_dict() and load_state_dict()."
)
_CHANGE_FIX = "If the training depends on it, change it in the training loop instead"
_FIXES = {"monai": "Use monai.data.DataLoader with num_workers > 0 instead."}

_VIEW_TYPES = ("numpy.ndarray", "torch.Tensor", "torch.nn.parameter.Parameter")


@functools.cache
def is_harmless(module: str) -> bool:
    return f"{module}.".startswith(_HARMLESS_PREFIXES) and not f"{module}.".startswith(_WRAPPERS)


def relevant_frames(frames: list[FrameType]) -> list[FrameType]:
    """Return the frames that tell what a thread does. An idle worker of a pool has none."""
    relevant = []
    for frame in frames:
        if is_harmless(str(frame.f_globals.get("__name__"))):
            break
        if is_searched(frame.f_globals) or frame.f_code.co_qualname in (_TIMER, _EVENT_LOOP):
            relevant.append(frame)
    return relevant


def _queue_in(frames: list[FrameType], method: Any) -> Any:
    """Return the queue in whose `put` or `get` a thread is, or None."""
    code = inspect.unwrap(method).__code__
    return next((variables_of(frame).get("self") for frame in frames if frame.f_code is code), None)


def _has_ended(thread: threading.Thread) -> bool:
    return namespace_of(thread).get("_ident") is not None and id(thread) not in map(id, threading.enumerate())


def _has_queued_items(thread: threading.Thread) -> bool:
    return any(
        issubclass(type(part), queue.Queue) and part._qsize() for part in namespace_of(thread).values()
    )


def _memory_of(obj: Any) -> int | None:
    """Return a number that is equal for the plain tensors, or the arrays, that view the same memory."""
    name = type_name(type(obj))
    if name == "numpy.ndarray":
        return id(obj if obj.base is None else obj.base)
    if name in _VIEW_TYPES:
        with contextlib.suppress(RuntimeError):  # a sparse tensor has no storage
            return obj.untyped_storage().data_ptr()
    return None


def _is_iterable(obj: object) -> bool:
    return is_iterator(obj) or class_attribute(type(obj), "__iter__") is not None


@dataclass(slots=True)
class _Subject:
    """A thread under survey.

    Attributes:
        frames: Its whole stack, outermost first. Empty if it has ended.
        code: The function that it runs, which belongs to `package`.
        shared: The script's objects that it can reach, each with the key of its node.
    """

    thread: threading.Thread | None
    frames: list[FrameType]
    code: CodeType
    package: str
    effects: ThreadEffects
    shared: list[tuple[Any, int]] = field(default_factory=list)

    def drained(self) -> set[int]:
        """Return the addresses of the queues that it takes work from."""
        awaited = _queue_in(self.frames, queue.Queue.get)
        return {id(obj) for obj, _ in self.shared if obj is awaited or self.effects.drains(obj)}


@dataclass(frozen=True, slots=True)
class _Place:
    """Where the script holds a shared object.

    Attributes:
        owner: The class of the outermost object on the way that belongs to the thread's package, if there is one.
        is_iterated: Whether such an object is an iterable or a generator.
    """

    path: str
    owner: type | None
    owner_path: str
    is_iterated: bool


class ThreadSurvey:
    """Use it on the training thread, while the objects of the walk are alive.

    Attributes:
        omissions: What the threads may change.
        prefetching: The problem of each thread that prefetches, by its identifier.
        changing: The reason for each thread that causes an omission.
        loader_threads: The threads of the loaders that are restored through their own methods. They may change
            `loader_objects`, the addresses of those loaders and their parts.
        rebuilds: That method of `LoaderThreads`.
    """

    _walker: HeapWalker

    def __init__(self) -> None:
        self.omissions: tuple[str, ...] = ()
        self.prefetching: dict[int, Problem] = {}
        self.changing: dict[int, str] = {}
        self.loader_threads: set[int] = set()
        self.loader_objects: set[int] = set()
        self.rebuilds: Callable[[threading.Thread | None, Callable[[], str]], bool] = lambda *_: False
        self._root = 0
        self._signature: object = None
        self._age = 0  # in captures since the signature has changed
        self._places: dict[tuple[object, ...], _Place] = {}
        # A replacement's setup leaves these threads with the same results.
        self._spent_in_setup: weakref.WeakValueDictionary[int, threading.Thread] | None = None
        # A prefetcher's thread ends before its epoch does. Protection must not return for the rest of each epoch, when
        # a warm-up's thread would still feed the queue. So these last while the script holds the class or the key.
        self._lasting: dict[Problem, type | int] = {}

    def problems(self) -> list[Problem]:
        """Return the prefetchers."""
        return list(dict.fromkeys((*self._lasting, *self.prefetching.values())))

    def expire(self) -> None:
        """Make the next `update` survey the threads."""
        self._signature = None

    def forget(self, idents: Collection[int]) -> None:
        """Drop the problems of threads that have become `loader_threads`."""
        for ident in self.prefetching.keys() & idents:
            self._lasting.pop(self.prefetching[ident], None)
        self._places.clear()
        self.expire()

    def update(
        self,
        walker: HeapWalker,
        root: int,
        stacks: dict[int, list[FrameType]],
        restored: Collection[CodeType],
        from_setup: Collection[threading.Thread],
    ) -> None:
        """Survey the threads if they run other functions than at the last call, and else every `PERIOD_CAPTURES`.

        Args:
            stacks: The frames of each thread, outermost first.
            restored: The code of the frames that are in the snapshot.
        """
        relevant = {ident: found for ident, frames in stacks.items() if (found := relevant_frames(frames))}
        # The pool of a loader has other busy threads at every capture.
        codes = [frames[0].f_code for ident, frames in relevant.items() if ident not in self.loader_threads]
        signature = codes, len(walker.native)
        self._age = self._age + 1 if signature == self._signature else 0
        self._signature = signature
        # A new thread may not have set its variables yet, so the next capture looks again.
        if self._age > 1 and self._age % PERIOD_CAPTURES:
            return
        self._walker = walker
        self._root = root
        self.prefetching = {}
        self.changing = {}
        self._lasting = {problem: holder for problem, holder in self._lasting.items() if self._holds(holder)}
        try:
            threads = {thread.ident: thread for thread in threading.enumerate()}
            subjects = {
                ident: self._running(threads.get(ident), stacks[ident], frames, restored)
                for ident, frames in relevant.items()
            }
            self._judge(subjects | self._ended(), from_setup)
        except Exception as error:  # the threads run on, and may change what is being read
            self.omissions = (f"the script's threads could not be examined ({error!r})",)
            self.expire()

    def _holds(self, holder: type | int) -> bool:
        keys = self._walker.keys()
        if isinstance(holder, int):
            return holder in keys
        return bool(self._walker.instances(lambda cls: cls is holder))

    def _running(
        self,
        thread: threading.Thread | None,
        stack: list[FrameType],
        relevant: list[FrameType],
        restored: Collection[CodeType],
    ) -> _Subject:
        attributes = namespace_of(thread)
        callbacks = [attributes.get("_target")]
        for frame in relevant:
            if frame.f_code.co_qualname == _TIMER:
                callbacks += map(attributes.get, ("function", "args", "kwargs"))
            elif frame.f_code.co_qualname == _EVENT_LOOP:
                tasks = sys.modules["asyncio"].all_tasks(variables_of(frame)["self"])
                callbacks += [task.get_coro() for task in tasks]
        callbacks = [callback for callback in callbacks if not is_harmless(_module_of(callback))]
        frames = [frame for frame in relevant if is_searched(frame.f_globals)]
        effects = ThreadEffects(frames, callbacks, {}, restored)
        return _Subject(thread, stack, relevant[0].f_code, package_of(relevant[0].f_globals), effects)

    def _ended(self) -> dict[int, _Subject]:
        """Return the ended threads of libraries' subclasses that the script holds. Their attributes are not captured."""
        native = cpython.objects_at(array("Q", self._walker.native))
        threads = [obj for obj in native if issubclass(type(obj), threading.Thread)]
        ended = [thread for thread in threads if _has_ended(thread)]
        if self._spent_in_setup is None:
            self._spent_in_setup = weakref.WeakValueDictionary(
                {id(thread): thread for thread in ended if not _has_queued_items(thread)}
            )
        subjects = {}
        for thread in ended:
            run = class_attribute(type(thread), "run")
            if id(thread) in self._spent_in_setup or type(run) is not FunctionType:
                continue
            run = inspect.unwrap(run)
            namespace = run.__globals__
            if (
                is_searched(namespace)
                and not is_user_namespace(namespace)
                and not is_harmless(_module_of(run))
            ):
                effects = ThreadEffects([], [run], {"self": thread}, ())
                subjects[id(thread)] = _Subject(thread, [], run.__code__, package_of(namespace), effects)
        return subjects

    def _find_shared(self, subject: _Subject) -> None:
        kind_at = self._walker.kind_at
        thread = subject.thread
        # The script can read the attributes of a thread that it holds, although they have no nodes.
        exposed = {id(thread), *map(id, list(namespace_of(thread).values()))} if kind_at(thread) else set()
        queues = [_queue_in(subject.frames, method) for method in (queue.Queue.put, queue.Queue.get)]
        views: dict[int | None, object] = {}
        for obj in (*queues, *subject.effects.objects.values()):
            is_captured = kind_at(obj) not in (None, "named", "local")
            # A generator is process-local while it runs.
            if is_captured or (type(obj) is GeneratorType and kind_at(obj)):
                if subject.frames:
                    subject.shared.append((obj, id(obj)))
            elif obj is not None and id(obj) in exposed:
                subject.shared.append((obj, id(thread)))
            elif subject.frames and (memory := _memory_of(obj)) and subject.effects.may_change(obj):
                views[memory] = obj
        # The thread's own tensor may be a view of the script's, as those of a `state_dict()` are.
        for obj in self._walker.instances(lambda cls: type_name(cls) in _VIEW_TYPES) if views else ():
            if (memory := _memory_of(obj)) in views:
                subject.shared.append((views.pop(memory), id(obj)))

    def _judge(self, subjects: dict[int, _Subject], from_setup: Collection[threading.Thread]) -> None:
        for ident, subject in subjects.items():
            self._find_shared(subject)
            if ident in self.loader_threads:
                subject.shared = [found for found in subject.shared if not self._is_loaders(subject, *found)]
        drained = set[int]().union(*(subject.drained() for subject in subjects.values()))
        for ident, subject in subjects.items():
            if (problem := self._prefetch_problem(subject, drained)) is not None:
                self.prefetching[ident] = problem
            elif reason := self._omission_reason(subject, drained, subject.thread in from_setup):
                self.changing[ident] = reason
        self.omissions = tuple(sorted(set(self.changing.values())))

    def _is_loaders(self, subject: _Subject, obj: object, key: int) -> bool:
        return key in self.loader_objects or self.rebuilds(
            subject.thread, lambda: self._place(subject, obj, key).path
        )

    def _prefetch_problem(self, subject: _Subject, drained: set[int]) -> Problem | None:
        """Return a problem if the thread fills a queue that only the script empties, or stores what an iterator yields."""
        effects = subject.effects
        blocked_on = _queue_in(subject.frames, queue.Queue.put)
        # A spinner has a cycle, and a logger numbers its records.
        iterators = [
            (obj, key)
            for obj, key in subject.shared
            if effects.advances(obj) and type(obj) not in (itertools.count, itertools.cycle)
        ]
        # One that takes requests may be an uploader, whose queue of results or errors does not affect the training.
        takes_requests = bool(subject.drained())
        for obj, key in subject.shared:
            if id(obj) in drained or not (obj is blocked_on or effects.fills(obj)):
                continue
            is_queue = issubclass(type(obj), queue.Queue)
            has_delivered = obj.unfinished_tasks > 0 if is_queue else effects.notifies()
            place = self._place(subject, obj, key)
            is_buffer = is_queue or has_delivered or (type(obj) is deque and effects.iterates())
            if iterators or (place.is_iterated and is_buffer) or (has_delivered and not takes_requests):
                problem = _problem(subject, place)
                if not any(frame.f_globals.get("__name__") in _POOL_MODULES for frame in subject.frames):
                    self._lasting[problem] = place.owner or key
                return problem
        if iterators and sum(effects.may_change(obj) for obj, _ in subject.shared) > len(iterators):
            return _problem(subject, self._place(subject, *iterators[0]))
        return None

    def _omission_reason(self, subject: _Subject, drained: set[int], is_from_setup: bool) -> str | None:
        thread = f"a thread of {subject.package} that runs {subject.code.co_qualname}()"
        # A warm-up also runs each later step that has made a `Thread` which the script holds.
        is_started_again = is_from_setup or self._walker.kind_at(subject.thread) is not None
        for obj, key in subject.shared:
            if id(obj) not in drained and subject.effects.may_change(obj):
                reason = f"{thread} may change it, and a recovery does not restore that thread. {_CHANGE_FIX}"
            elif not is_started_again and id(obj) in subject.drained():
                reason = f"{thread} empties it, and a replacement lacks that thread. Start it before training"
            else:
                continue
            return f"{self._place(subject, obj, key).path}: {reason}"
        if subject.shared and not subject.effects.is_complete:
            path = self._place(subject, *subject.shared[0]).path
            return (
                f"{path}: {thread} uses it, and reaches more than the {MAX_OBJECTS} objects that are examined"
            )
        return None

    def _place(self, subject: _Subject, obj: object, key: int) -> _Place:
        """Finding a path takes long, so that of the first object in each role is kept."""
        role = subject.code, type(obj), subject.effects.names_of(obj)
        if role not in self._places:
            self._places[role] = self._find_place(subject.package, key)
        return self._places[role]

    def _find_place(self, package: str, key: int) -> _Place:
        walker = self._walker

        def of_package(objects: Iterable[object]) -> list[object]:
            captured = filter(walker.kind_at, objects)
            return [obj for obj in captured if class_location(type(obj))[0].partition(".")[0] == package]

        route = [holder for holder, _ in routes(self._root, walker.node, [key])[key][1:]]
        owners = []
        is_iterated = False
        # An iterator rarely has a variable, but it refers to its loader, which has one.
        for holder in cpython.objects_at(array("Q", (*route, key))):
            if type(holder) is GeneratorType:
                if holder.gi_frame is not None and package_of(holder.gi_frame.f_globals) == package:
                    owners += of_package(gc.get_referents(holder))
                    is_iterated = True
            elif of_package([holder]):
                parts = of_package(list(namespace_of(holder).values())) if is_iterator(holder) else []
                owners += [part for part in parts if _is_iterable(part) and not is_iterator(part)]
                owners.append(holder)
        iterables = list(filter(_is_iterable, owners))
        owner = next(iter(iterables or owners), None)
        found = paths(self._root, walker.node, [key] if owner is None else [key, id(owner)])
        owner_path = found.get(id(owner), found[key])
        if owner is not None and "<stack " in owner_path:
            makers = paths(self._root, walker.node, self._makers_of(type(owner)))
            owner_path = " or ".join(sorted(makers.values())[:_MAX_NAMED]) or owner_path
        return _Place(
            path=found[key],
            owner=None if owner is None else type(owner),
            owner_path=owner_path,
            is_iterated=is_iterated or bool(iterables),
        )

    def _makers_of(self, iterator_class: type) -> list[int]:
        """Return the keys of the objects whose `__iter__` names a class."""
        name = class_location(iterator_class)[1]

        def is_maker(cls: type) -> bool:
            method = inspect.unwrap(class_attribute(cls, "__iter__"))
            return type(method) is FunctionType and name in method.__code__.co_names

        return list(map(id, self._walker.instances(is_maker)))


def _module_of(callback: Any) -> str:
    """Return the module of a function, a method or a coroutine."""
    if type(callback) is CoroutineType:
        return str(frame.f_globals.get("__name__")) if (frame := callback.cr_frame) else ""
    return str(callback.__module__) if type(callback) in (FunctionType, MethodType) else ""


def _problem(subject: _Subject, place: _Place) -> Problem:
    loader = (
        f"{subject.code.co_qualname}()" if place.owner is None else f"this {class_location(place.owner)[1]}"
    )
    origin = "the script" if subject.package == "__main__" else subject.package
    return Problem(
        place.owner_path,
        f"{loader} of {origin} prefetches in a thread, whose progress cannot be copied",
        _FIXES.get(subject.package, _FIX),
    )


def wake_consumers(stacks: list[list[FrameType]], walker: HeapWalker) -> None:
    """After a restore: let the threads that wait on a restored queue take its items.

    The item that the lost rank's thread had taken is gone. If it still counted, `Queue.join` would never return.
    """
    awaited = {}
    for frames in stacks:
        if (tasks := _queue_in(frames, queue.Queue.get)) is not None and walker.kind_at(tasks):
            awaited[tasks] = any("task_done" in frame.f_code.co_names for frame in frames)
    for tasks, counts_tasks in awaited.items():
        with tasks.not_empty:
            if counts_tasks:
                tasks.unfinished_tasks = tasks._qsize()
            tasks.not_empty.notify_all()
