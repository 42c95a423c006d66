"""Keeps a rank's forked children, such as loader workers, from destroying objects that they inherit.

A child cannot call CUDA, and PyTorch aborts if a destructor tries: that of an event, or of a tensor that is pinned
or that another stream has used. Freeing any other CUDA tensor hangs if one of Keepstep's threads held the allocator's
lock during the fork. Any of Keepstep's objects may own events and tensors. So instead of tracking them,
this module closes each way in which a child frees something that the script has not touched:

- It collects garbage. Its inherited objects are therefore frozen.
- `fork()` clears the other threads' locals and the exceptions that they are handling. Their frames stay.
- An `after_in_child` handler resets some state. It must pass the old state to `never_free`.
- From Python 3.13 on, a child of `multiprocessing` clears the exit handlers, and with them their arguments.
- It exits through the interpreter's shutdown, which clears all modules.

Must not import torch.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from keepstep.patching.patches import Patches


class ThreadLocal(threading.local):  # noqa: TID251
    """Like `threading.local`, but only a garbage collection frees the values of a thread that is gone."""

    def __init__(self) -> None:
        self._cycle = vars(self)


class _Fork(NamedTuple):
    uses_cuda: bool
    has_paused_gc: bool
    kept: list[object]


class _ExitHandlerReferences:
    """An exit handler that does nothing, and refers to another handler and its arguments.

    `atexit` cannot list what it holds. So each handler is registered together with one of these, which a fork can
    find. `atexit.unregister` removes both, because they are equal.
    """

    def __init__(self, handler: object, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        self._handler = handler
        self._args = args
        self._kwargs = kwargs

    def __call__(self) -> None:
        pass

    def __eq__(self, other: object) -> bool:
        return self is other or self._handler is other or bool(self._handler == other)

    __hash__ = object.__hash__


_with_threads: weakref.WeakSet[Any] = weakref.WeakSet()
_exit_handlers: weakref.WeakSet[_ExitHandlerReferences] = weakref.WeakSet()
_forks: dict[int, _Fork] = {}  # by the thread that is forking
_add_reference = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("Py_IncRef", ctypes.pythonapi))


def keep_in_forks(owner: object) -> None:
    """Keep all children, also without CUDA, from freeing `owner`, whose destructor joins threads that they lack."""
    _with_threads.add(owner)


def never_free(*objects: object) -> None:
    """Keep objects alive even through the interpreter's shutdown."""
    _add_reference(objects)


def _register_exit_handler(register: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    handler = register(*args, **kwargs)
    references = _ExitHandlerReferences(handler, args, kwargs)
    register(references)
    _exit_handlers.add(references)
    return handler


def _before_fork() -> None:
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)
    uses_cuda = is_initialized is not None and is_initialized()
    fork = _Fork(uses_cuda=uses_cuda, has_paused_gc=uses_cuda and gc.isenabled(), kept=[])
    _forks[threading.get_ident()] = fork
    if uses_cuda:
        # The handlers of other modules run in the child before this one's, and could start a collection.
        gc.disable()
        fork.kept.append(sys._current_exceptions())
        fork.kept.extend(_exit_handlers)
    fork.kept.extend(_with_threads)


def _after_in_parent() -> None:
    if _forks.pop(threading.get_ident()).has_paused_gc:
        gc.enable()


def _after_in_child() -> None:
    forks = list(_forks.values())
    _forks.clear()
    never_free(forks)
    if any(fork.uses_cuda for fork in forks):
        gc.freeze()
        atexit.register(_keep_globals)
    if any(fork.has_paused_gc for fork in forks):
        gc.enable()


def _keep_globals() -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("keepstep."):
            never_free(*vars(module).values())


os.register_at_fork(before=_before_fork, after_in_parent=_after_in_parent, after_in_child=_after_in_child)
if sys.version_info >= (3, 13):
    Patches().stand_in(atexit, "register", _register_exit_handler)
