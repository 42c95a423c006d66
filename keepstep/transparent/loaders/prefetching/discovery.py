"""Finds and observes the loaders that prefetch in threads and can save their position.

A loader is found on the stack when it starts a thread. Its calls are only counted, until a capture finds that it
cannot be copied like other objects. From then on `PrefetcherRule` applies to its class.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import re
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Collection, Iterator
from types import CodeType, FunctionType
from typing import Any

import torch

from keepstep.patching.patches import Patches
from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.loaders import rereading, scope
from keepstep.transparent.loaders.cells import SCALARS
from keepstep.transparent.loaders.prefetching.positions import (
    END,
    NEW_ITERATION,
    UNSEEN,
    MethodCalls,
    SavedPosition,
    StoredLog,
    entry_of,
)
from keepstep.transparent.loaders.prefetching.prefetcher import (
    METHODS,
    Prefetcher,
    RelayIterator,
    entered,
    methods_of,
    substitutes,
)
from keepstep.transparent.loaders.rules import SourceRule
from keepstep.transparent.snapshot import Image, register_rule
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types
from keepstep.transparent.snapshot.images.nodes import links
from keepstep.transparent.snapshot.interpreter import threads
from keepstep.transparent.snapshot.interpreter.thread_effects import (
    class_attribute,
    is_iterator,
    package_of,
    variables_of,
)
from keepstep.transparent.snapshot.interpreter.thread_survey import is_harmless
from keepstep.transparent.snapshot.kinds.selected_variables import REPLACED_METHODS
from keepstep.transparent.snapshot.modules import class_location, namespace_of, per_class, type_name
from keepstep.transparent.snapshot.rules import rule_for
from keepstep.worker.process.timers import patches as timer_patches

MAX_PARTS = 256  # a further one that the script holds is left to the thread survey
_ROLE = "role in a prefetching loader"  # the key by which a snapshot's nodes of this rule are known
_THREAD_CLASS = re.compile("Thread|Prefetch|Background")

_prefetchers: dict[int, Prefetcher] = {}  # by the loader's address
_search_patches = Patches()
_classes_with_rule: set[str] = set()
_copied_classes: set[str] = set()  # the snapshot that a warm-up heads for holds their insides
_captured_sites: set[int | None] = set()
_being_built: set[int] = set()  # the addresses of the objects of the running restore
# Those of sources that a restore starts again with all their stages. Such a stage must not be moved on its own too.
# Each has its source's class, whose `rebuilds` tells the objects of those stages from the script's.
_restarted_threads: weakref.WeakKeyDictionary[threading.Thread, Any] = weakref.WeakKeyDictionary()


def install() -> None:
    """Watch the threads that this process starts."""
    if not isinstance(threads.HelperThreads.loaders, _Loaders):
        declare_types(
            Treatment.SCRIPT_STATE, *map(type_name, (MethodCalls, RelayIterator, SavedPosition, StoredLog))
        )
        torch_patches.assign(threads.HelperThreads, "loaders", _Loaders())
        torch_patches.on_remove(stop_searching)
        _search_patches.method(threading.Thread, "start", _start_thread)
        _search_patches.method(torch.optim.Optimizer, "profile_hook_step", _on_first_optimizer)


def stop_searching() -> None:
    """Look for no further loaders. Known ones keep their patches, through which a restored iterator works."""
    _search_patches.remove()


def _on_first_optimizer(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
    with contextlib.suppress(Exception):  # an unusual class must not stop the training
        watch_loader_classes()
    return original(*args, **kwargs)


def watch_loader_classes() -> None:
    """Patch the loaders that are likely to start a thread. Call it shortly before training.

    When a generator starts one, the script already holds that generator, whose batches cannot be seen.
    """
    classes: list[type] = [object] if _is_watching() else []
    for cls in classes:
        subclasses: list[type] = type.__subclasses__(cls)
        classes += [subclass for subclass in subclasses if subclass.__base__ is cls]
    for cls in classes:
        is_iterable = type(namespace_of(cls).get("__iter__")) is FunctionType
        if is_iterable and methods_of(cls) and not class_attribute(cls, "__next__"):
            bases = [base for base in cls.__mro__ if not _has_integration(base)]
            members = [member for base in bases for member in namespace_of(base).values()]
            codes = [member.__code__ for member in members if type(member) is FunctionType]
            if any(_THREAD_CLASS.search(name) for code in codes for name in code.co_names):
                _patch(cls)


def _has_integration(cls: type) -> bool:
    """Return whether Keepstep restores the iterations of a class by other means."""
    namespace = getattr(namespace_of(cls).get("__iter__"), "__globals__", {})
    is_patched = namespace is not globals() and package_of(namespace) == "keepstep"
    return is_patched or is_harmless(class_location(cls)[0])


def _is_watching() -> bool:
    return scope.is_recording and scope.in_rank()


def _is_loader(obj: object) -> bool:
    return _has_position(type(obj)) and methods_of(type(obj)) is not None and not _holds_training(obj)


@per_class
def _has_position(cls: type) -> bool:
    is_iterable = class_attribute(cls, "__iter__") or class_attribute(cls, "__next__")
    saves = any(class_attribute(cls, methods.save) for methods in METHODS)
    is_ordinary = not issubclass(cls, torch.nn.Module) and rule_for(cls) in (None, _RULE)
    return bool(is_iterable and saves and is_ordinary and cls.__weakrefoffset__)


def _holds_training(obj: object) -> bool:
    """A trainer may have the methods of a loader, but a snapshot needs what is inside it."""
    return any(map(_trains, (obj, *namespace_of(obj).values())))


def _trains(obj: Any) -> bool:
    if issubclass(type(obj), torch.nn.Module):
        return any(parameter.requires_grad for parameter in obj.parameters())
    return issubclass(type(obj), torch.optim.Optimizer)


def _running_methods(*, stops_at_harmless: bool = False) -> Iterator[tuple[Any, CodeType]]:
    """Yield the object and the code of each method on this thread's stack, innermost first."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        code = frame.f_code
        # The timers patch `Thread.start` too, and their frame must not pass for the thread's starter.
        if frame.f_globals is globals() or frame.f_globals is vars(timer_patches):
            continue
        if stops_at_harmless and is_harmless(str(frame.f_globals.get("__name__"))):
            return
        if code.co_varnames[:1] == ("self",):
            yield variables_of(frame).get("self"), code


def _is_running(loader: object) -> bool:
    return any(obj is loader for obj, _ in _running_methods())


def _track(loader: object) -> Prefetcher:
    if (prefetcher := _prefetchers.get(id(loader))) is None:
        methods = methods_of(type(loader))
        assert methods is not None
        _patch(type(loader))
        reference = weakref.ref(loader, functools.partial(_prefetchers.pop, id(loader)))
        prefetcher = _prefetchers[id(loader)] = Prefetcher(reference, methods)
    return prefetcher


def _all() -> list[Prefetcher]:
    return list(_prefetchers.values())  # other threads and finalizers remove entries


def _prefetcher_of(obj: object) -> Prefetcher | None:
    """Return the prefetcher whose loader or iterator `obj` is."""
    return _prefetchers.get(id(obj)) or next((found for found in _all() if found.iterator() is obj), None)


def _owner_of_thread() -> Prefetcher | None:
    key = id(threading.current_thread())
    return entered.get(threading.get_ident()) or next(
        (found for found in _all() if key in found.threads), None
    )


def _has_rule(prefetcher: Prefetcher) -> bool:
    is_followed = prefetcher.has_had_threads and not prefetcher.has_unseen_batches
    return is_followed and type_name(type(prefetcher.loader())) in _classes_with_rule


def _start_thread(original: Callable[..., None], thread: threading.Thread, /) -> None:
    with contextlib.suppress(Exception):  # the thread survey then reports the thread
        if _is_watching() and (source := _restarted_source()) is not None:
            _restarted_threads[thread] = source
        if _is_watching() and (owner := _owner_of_thread() or _find_on_stack()):
            owner.threads[id(thread)] = thread
            if not owner.has_had_threads:
                owner.has_had_threads = True
                stack = traceback.walk_stack(sys._getframe())
                lines = [(frame.f_code, line) for frame, line in stack if frame.f_globals is not globals()]
                owner.start_site = hash(tuple(lines))
                owner.is_successor = owner.start_site in _captured_sites
    original(thread)


def _restarted_source() -> type | None:
    """Return the class of the source that this thread is running, if a restore starts that with all its stages."""
    classes = (type(obj) for obj, _ in _running_methods())
    sources = (cls for cls in classes if class_attribute(cls, "rebuilds") is not None)
    return _restarted_threads.get(threading.current_thread()) or next(sources, None)


def _find_on_stack() -> Prefetcher | None:
    """Return the prefetcher of the outermost loader that is starting a thread."""
    if threading.current_thread() is not threading.main_thread():
        return None
    outermost_first = reversed(list(_running_methods(stops_at_harmless=True)))
    calls = list(itertools.dropwhile(lambda call: not _is_loader(call[0]), outermost_first))
    if not calls:
        return None
    loader, code = calls[0]
    is_new = id(loader) not in _prefetchers
    prefetcher = _track(loader)
    if is_new and code.co_name in ("__iter__", "__next__"):
        prefetcher.log.add(NEW_ITERATION if code.co_name == "__iter__" else UNSEEN)
    elif prefetcher.log.positions:  # a method such as `reset` has started it again
        prefetcher.log.clear()
    prefetcher.is_starting = True
    if code.co_flags & inspect.CO_GENERATOR:
        prefetcher.has_unseen_batches = True
    elif code.co_name == "__iter__" and not is_iterator(loader):
        prefetcher.has_unseen_batches = True
        if (iterator := next((obj for obj, _ in calls if is_iterator(obj)), None)) is not None:
            _patch(type(iterator))
            prefetcher.set_iterator(iterator)
    return prefetcher


def _absorb(outer: Prefetcher, inner: Prefetcher) -> None:
    if inner is not outer:
        outer.threads.update({id(thread): thread for thread in inner.running_threads()})
        _prefetchers.pop(id(inner.loader()), None)


def _find_parts(prefetcher: Prefetcher) -> None:
    """The script may hold the stages of a loader too. Its threads change them, and its state covers them."""
    holders = [prefetcher.loader(), prefetcher.iterator()]
    found: dict[int, Any] = {}
    for holder in holders:
        for value in list(namespace_of(holder).values()):
            items = (
                value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
            )
            for item in list(itertools.islice(itertools.chain(items), MAX_PARTS - len(found))):
                if id(item) not in found and _has_position(type(item)) and not _holds_training(item):
                    found[id(item)] = item
                    holders.append(item)
    for key, part in found.items():
        _register(type(part))
        if key in _prefetchers:
            _absorb(prefetcher, _prefetchers[key])
    prefetcher.parts = weakref.WeakValueDictionary(found)


# ---- the script's calls ----


@per_class
def _register(cls: type) -> None:
    """Also for a subclass, whose own attributes would else be captured."""
    register_rule(cls, _RULE)


def _patch(cls: type) -> None:
    if rule_for(cls) not in (None, _RULE):
        return
    _register(cls)
    for name in ("__iter__", "__next__", "__setattr__", *(methods_of(cls) or ())):
        method = class_attribute(cls, name)
        is_patchable = type(method) is FunctionType or (name == "__setattr__" and methods_of(cls))
        only_returns_self = name == "__iter__" and is_patchable and not method.__code__.co_names
        if is_patchable and not only_returns_self and method not in REPLACED_METHODS:
            _patch_method(cls, name, _observe)


@per_class
def _patch_other_methods(cls: type) -> None:
    """Any public method, such as `skip`, may move a loader."""
    for name in dir(cls):
        method = class_attribute(cls, name)
        if not name.startswith("_") and type(method) is FunctionType and method not in REPLACED_METHODS:
            _patch_method(cls, name, _note_call)


def _note_call(loader: Any, name: str, call: functools.partial[Any]) -> Any:
    prefetcher = _prefetchers.get(id(loader))
    if prefetcher is not None and _owner_of_thread() is None:
        prefetcher.resume()
        # If the method takes a batch or loads a state, this is not the end of the log.
        prefetcher.log.note_call(name)
    return call()


def _patch_method(cls: Any, name: str, observe: Callable[[Any, str, functools.partial[Any]], Any]) -> None:
    own = namespace_of(cls).get(name)

    def observed(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        method = getattr(super(cls, self), name) if own is None else own.__get__(self)
        return observe(self, name, functools.partial(method, *args, **kwargs))

    REPLACED_METHODS[observed] = own
    torch_patches.assign(cls, name, observed)


def _observe(obj: Any, name: str, call: functools.partial[Any]) -> Any:
    """Make a call of a patched method, on any thread. Record it unless it comes from within the loader."""
    if name == "__iter__" and id(obj) in _being_built and is_iterator(obj):
        return obj  # the restore builds a `zip` or an `enumerate` around it
    prefetcher = _prefetcher_of(obj)
    if prefetcher is None and name == "__iter__" and not is_iterator(obj):
        is_new = _is_watching() and _owner_of_thread() is None and _is_loader(obj)
        prefetcher = _track(obj) if is_new else None
    if prefetcher is None:
        return _redirected(obj, name, call)()
    is_loader = obj is prefetcher.loader()
    owner = _owner_of_thread()
    if prefetcher.is_starting and owner is None:
        prefetcher.is_starting = _is_running(prefetcher.loader())
    is_inside = prefetcher.is_starting or (
        owner is not None and (owner is prefetcher or owner.has_had_threads)
    )
    if name == "__setattr__":
        call()
        return _note_assignment(prefetcher, *call.args, is_inside=is_inside) if is_loader else None
    if is_inside:
        _absorb(owner or prefetcher, prefetcher)
        return call()
    prefetcher.resume()  # a warm-up's waypoint leaves that to the first use
    call = _redirected(obj, name, call)
    if not _is_watching():
        return call()
    with prefetcher.entering():
        if name == "__next__":
            return _take_batch(prefetcher, call)
        if name == "__iter__":
            return _note_iteration(prefetcher, call()) if is_loader else call()
        if any(name == methods.load for methods in METHODS):
            prefetcher.log.clear()
            given = [*call.args, *call.keywords.values()]
            if is_loader and len(given) == 1 and _has_rule(prefetcher):
                prefetcher.log.save(given.pop, is_given=True)
        return call()


def _redirected(obj: object, name: str, call: functools.partial[Any]) -> functools.partial[Any]:
    if id(obj) not in substitutes or name in ("__iter__", "__setattr__"):
        return call
    return functools.partial(getattr(substitutes[id(obj)], name), *call.args, **call.keywords)


def _take_batch(prefetcher: Prefetcher, call: Callable[[], object]) -> object:
    if _has_rule(prefetcher):
        prefetcher.save_if_due()
    prefetcher.is_in_next = True
    started_s = time.monotonic()
    try:
        batch = call()
    except StopIteration:
        prefetcher.log.add(END)
        raise
    except BaseException:
        prefetcher.log.clear()
        raise
    finally:
        prefetcher.is_in_next = False
    prefetcher.pace.add(started_s)
    prefetcher.last_checksum = entry_of(batch)
    prefetcher.log.add(prefetcher.last_checksum)
    if _has_rule(prefetcher):
        scope.on_batch(batch)
    return batch


def _note_iteration(prefetcher: Prefetcher, iterator: Any) -> object:
    cls = type(iterator)
    is_patchable = type(class_attribute(cls, "__next__")) is FunctionType and cls.__weakrefoffset__
    if not is_patchable or rule_for(cls) not in (None, _RULE):
        if class_attribute(cls, "__len__"):  # which a relay would hide
            prefetcher.has_unseen_batches = True
            return iterator
        iterator = RelayIterator(iterator)
    _patch(type(iterator))
    prefetcher.set_iterator(iterator)
    prefetcher.log.add(NEW_ITERATION)
    prefetcher.log.has_jumped = True
    return iterator


def _note_assignment(prefetcher: Prefetcher, name: str, value: object, *, is_inside: bool) -> None:
    if name.startswith("_"):
        return
    earlier = prefetcher.settings.pop(name, None)
    prefetcher.counters.pop(name, None)
    if not is_inside and type(value) in SCALARS:
        prefetcher.settings[name] = value
        prefetcher.log.has_jumped |= value != earlier
    elif threading.get_ident() not in entered:
        prefetcher.threads_attributes.add(name)
    elif type(value) is int and prefetcher.is_in_next and name not in prefetcher.threads_attributes:
        prefetcher.counters[name] = value


# ---- snapshots ----


class PrefetcherRule(SourceRule):
    """A replacement keeps its own loader, with the iterator and the parts, and moves it to the recorded position."""

    needs_existing = True

    def applies(self, obj: Any) -> bool:
        own = _prefetcher_of(obj)
        return any((found is own or id(obj) in found.parts) and _has_rule(found) for found in _all())

    def start_applying(self, obj: Any) -> bool:
        prefetcher = _prefetcher_of(obj)
        return prefetcher is not None and _apply_rule(prefetcher)

    def capture(self, obj: Any) -> object:
        prefetcher = _prefetcher_of(obj)
        if prefetcher is None:
            return {
                _ROLE: "part",
                "loader": next(found.loader() for found in _all() if id(obj) in found.parts),
            }
        if obj is not prefetcher.loader():
            return {_ROLE: "iterator", "loader": prefetcher.loader()}
        _captured_sites.add(prefetcher.start_site)
        rereading.note(obj, prefetcher.rereading())
        return {_ROLE: "loader", **prefetcher.capture()}

    def omission_reason(self, obj: Any) -> str | None:
        return _prefetchers[id(obj)].omission_reason() if id(obj) in _prefetchers else None

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        _being_built.add(id(existing))
        return existing

    def restore(self, obj: Any, state: Any) -> None:
        _being_built.discard(id(obj))
        prefetcher = _track(state.get("loader", obj))
        if state[_ROLE] == "loader":
            super().restore(prefetcher, dict(state))
        elif state[_ROLE] == "part":
            prefetcher.parts[id(obj)] = obj
        elif obj is not prefetcher.iterator():
            _patch(type(obj))
            prefetcher.set_iterator(obj)


_RULE = PrefetcherRule()


def _apply_rule(prefetcher: Prefetcher) -> bool:
    loader = prefetcher.loader()
    name = type_name(type(loader))
    if (
        name in _classes_with_rule | _copied_classes
        or not prefetcher.has_had_threads
        or prefetcher.has_unseen_batches
    ):
        return False
    if not _is_loader(loader) or _is_running(loader):
        return False
    _classes_with_rule.add(name)
    return True


class _Loaders(threads.LoaderThreads):
    def prepare(self) -> list[object]:
        objects: list[object] = []
        for prefetcher in filter(_has_rule, _all()):
            if id(loader := prefetcher.loader()) in _prefetchers:  # or an earlier one has absorbed it
                _find_parts(prefetcher)
                _patch_other_methods(type(loader))
                prefetcher.note_commit()
                objects += [loader, prefetcher.iterator(), *prefetcher.parts.values()]
        return objects

    def rebuilds(self, thread: threading.Thread | None, find_path: Callable[[], str]) -> bool:
        source = None if thread is None else _restarted_threads.get(thread)
        return source is not None and bool(source.rebuilds(find_path()))

    def threads(self, *, with_rule: bool) -> set[int]:
        idents = {ident for found in _all() if _has_rule(found) == with_rule for ident in _idents(found)}
        restarted = {thread.ident or 0 for thread in _running_restarted_threads()}
        return idents | restarted if with_rule else idents - restarted

    def apply_rule(self, idents: Collection[int]) -> bool:
        return any(_apply_rule(found) for found in _all() if not _idents(found).isdisjoint(idents))

    def follow(self, image: Image) -> None:
        table = image.table
        with_rule = {
            node.name
            for node in table.values()
            if node.kind == "rule" and any(_ROLE in table[key].children for key in links(node))
        }
        for name in with_rule:
            register_rule(name, _RULE)
        copied = {node.name for node in table.values() if node.kind == "box"} - with_rule
        _copied_classes.update(copied)
        _classes_with_rule.difference_update(copied)
        _classes_with_rule.update(with_rule)

    def end_restore(self) -> None:
        _copied_classes.clear()


def _running_restarted_threads() -> list[threading.Thread]:
    """The table itself cannot be iterated, because other threads add to it."""
    threads = threading.enumerate() if _restarted_threads else []
    return [thread for thread in threads if thread in _restarted_threads]


def _idents(prefetcher: Prefetcher) -> set[int]:
    return {thread.ident or 0 for thread in prefetcher.running_threads()}
