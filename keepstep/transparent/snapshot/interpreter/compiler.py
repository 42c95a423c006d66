"""Carries over which sizes `torch.compile` has made dynamic.

A function is first compiled for the sizes that it is called with. Once it has seen others, it is compiled for any size,
and that graph may round differently. A replacement has only the graphs of its warm-up. It takes on what the lost rank
had seen, and discards its own graph of a function if the lost rank had stopped using that.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter
from collections.abc import Callable
from types import CodeType
from typing import Any

from keepstep.transparent.snapshot.images.pages import pack, unpack
from keepstep.transparent.snapshot.modules import load

#: A function's name, its first line, a hash of its file, and its position among the closures that share these.
FunctionKey = tuple[str, int, str, int]

# Which graph of a function the rank has last used: one that a warm-up builds, one for all sizes seen, or another.
_INITIAL, _LATEST, _OTHER = "initial", "latest", "other"
_DYNAMIC, _UNSET = b"dynamic", b"unset"
_NO_CLOSURE = -1
_UNKNOWN = "this version of PyTorch does not tell which sizes torch.compile has made dynamic"


@dataclasses.dataclass(slots=True)
class _Function:
    """A compiled function.

    Attributes:
        sizes: What the compiler has seen of each input.
        known: Its graphs at the last look.
        latest: The graph that was compiled last when `sizes` changed, and those compiled since.
        initial: The graphs that it had at the first capture.
        graph: The graph that was used last.
        is_steady: Whether a graph of the same kind was used in the step before.
        was_steady: The same for the step before.
        is_dynamic: Whether `sizes` has a dynamic one.
        is_in_warm_up: Whether it was compiled before the first capture, so that a warm-up compiles it too.
    """

    code: CodeType | None
    sizes: tuple[Any, ...]
    known: set[str]
    latest: set[str]
    initial: set[str]
    graph: str = _LATEST
    is_steady: bool = True
    was_steady: bool = True
    is_dynamic: bool = False
    is_in_warm_up: bool = False

    def may_round_differently(self, key: FunctionKey, *, is_steady: bool) -> bool:
        """Return whether a replacement that takes on these sizes may get another graph than the one in use."""
        if not self.is_dynamic:
            return False
        if _is_closure(key) and not self.is_in_warm_up:
            return True
        if not is_steady or self.graph == _OTHER:
            return True
        # The first sizes that a dynamic graph is compiled for decide how it splits its work among threads.
        torch = sys.modules["torch"]
        is_serial = torch.get_num_threads() == 1 and not torch.cuda.is_initialized()
        return self.graph == _LATEST and not is_serial


def count_compilations() -> int:
    """Return how many graphs this process has compiled."""
    compiled = getattr(sys.modules.get("torch._dynamo.convert_frame"), "output_codes", None)
    return len(getattr(compiled, "seen", ()))


class CompilerState:
    """The sizes that the compiler of this process has seen.

    Attributes:
        unverified: Why the last restore may have left this process with other graphs than the captured one, or "".
    """

    def __init__(self) -> None:
        self.unverified = ""
        self._compilations: int | None = None
        self._functions: dict[FunctionKey, _Function] = {}
        self._changed: dict[FunctionKey, _Function] = {}  # since the first capture
        self._sizes = b""
        self._is_readable = True

    def capture(self) -> tuple[bytes, bytes] | None:
        """Return the sizes and the graph in use of each function that has changed, or None if they are unknown."""
        try:
            compilations = count_compilations()
            if compilations != self._compilations:
                is_first, self._compilations = self._compilations is None, compilations
                if compilations:
                    self._update(is_first=is_first)
            for function in self._changed.values():
                _note_use(function)
        except (AttributeError, ImportError, TypeError):
            self._is_readable = False
        if not self._is_readable:
            return None
        uses = [(function.graph, function.is_steady) for function in self._changed.values()]
        return self._sizes, pack(uses)

    def why_unverified(self) -> str | None:
        """Return what `unverified` would be after a restore of the last capture, or None.

        A single change of graph is left out. It concerns one snapshot, and is over before a user could read of it.
        """
        if not self._is_readable:
            return _UNKNOWN
        if not self._changed:
            return None
        uncertain = [
            key
            for key, function in self._changed.items()
            if function.may_round_differently(key, is_steady=function.is_steady or function.was_steady)
        ]
        return _reason(uncertain)

    def _update(self, *, is_first: bool) -> None:
        codes = _compiled_codes()
        for key, state in _states().items():
            sizes = _encode(state)
            code = codes.get(key[:3])
            function = self._functions.setdefault(key, _Function(code, (), set(), set(), set()))
            function.code, graphs = code, set(_graphs(code))
            new, function.known = graphs - function.known, graphs
            if is_first:
                function.initial = graphs
                function.is_in_warm_up = True
            elif sizes != function.sizes:
                function.latest = set(sorted(new, key=lambda name: (len(name), name))[-1:])
                function.graph = _OTHER if function.sizes else _LATEST
                self._changed[key] = function
            else:
                function.latest |= new
            function.sizes = sizes
            function.is_dynamic = _has_dynamic(sizes)
        self._encode_sizes()

    def _encode_sizes(self) -> None:
        self._sizes = pack([(key, function.sizes) for key, function in self._changed.items()])

    def restore(self, captured: tuple[bytes, bytes] | None) -> None:
        """Take on a result of `capture`."""
        self.unverified = _UNKNOWN if captured is None else ""
        if captured is None or not captured[0]:
            return
        uncertain = []
        for (key, sizes), (graph, is_steady) in zip(*map(unpack, captured), strict=True):
            function = self._functions.setdefault(key, _Function(None, (), set(), set(), set()))
            self._changed[key] = function
            if function.sizes != sizes:
                function.is_dynamic = _has_dynamic(sizes)
                function.graph = graph
                function.is_steady = is_steady
                _restore_sizes(key, function, sizes)
                if function.may_round_differently(key, is_steady=is_steady):
                    uncertain.append(key)
        self._encode_sizes()
        self.unverified = _reason(uncertain) or ""


def _restore_sizes(key: FunctionKey, function: _Function, sizes: tuple[Any, ...]) -> None:
    """Tell the compiler what the captured process had seen, and discard the graphs that it had stopped using."""
    if (state := _states().get(key)) is None:
        if _is_closure(key):  # the compiler's key for a closure differs between processes
            return
        pgo = load("torch._dynamo.pgo")
        name, line, file_hash, _ = key
        state = pgo.get_code_state()[pgo.CodeId("", line, name, file_hash)]
    state.automatic_dynamic.update({source: _decode_entry(fields) for source, fields in sizes})
    function.sizes = sizes
    function.latest = set()
    if function.graph != _INITIAL and function.code is not None:
        load("torch._C._dynamo.eval_frame", "reset_code")(function.code)
        function.known = set()
        function.initial = set()


def _is_closure(key: FunctionKey) -> bool:
    _, _, _, position = key
    return position != _NO_CLOSURE


def _has_dynamic(sizes: tuple[Any, ...]) -> bool:
    return repr(_DYNAMIC) in repr(sizes)


def _reason(uncertain: list[FunctionKey]) -> str | None:
    if not uncertain:
        return None
    names = ", ".join(dict.fromkeys(name for name, *_ in uncertain))
    return (
        f"torch.compile had compiled {names} again for other input sizes, and "
        "the replacement's graph may round differently. Keep the sizes equal, or pass dynamic=True"
    )


def rename_functions(
    captured: tuple[bytes, bytes], new_place: Callable[[str, int, str], tuple[str, int, str] | None]
) -> tuple[tuple[bytes, bytes], bool]:
    """Return a capture for edited files, and whether each function that has dynamic sizes has a new place."""
    functions, is_complete = [], True
    for key, sizes in unpack(captured[0]) if captured[0] else ():
        place = new_place(*key[:3])
        is_complete &= place is not None or not _has_dynamic(sizes)
        functions.append((key if place is None else (*place, key[3]), sizes))
    return (pack(functions), captured[1]) if functions else captured, is_complete


def _note_use(function: _Function) -> None:
    # A step may use as many graphs as the first did, for example one for each layer that shares the function.
    if used := set(_graphs(function.code)[: len(function.initial) or 1]):
        graph = _LATEST if used <= function.latest else _INITIAL if used <= function.initial else _OTHER
        function.was_steady = function.is_steady
        function.is_steady = graph == function.graph
        function.graph = graph


def _graphs(code: CodeType | None) -> list[str]:
    """Return the names of a function's graphs, the most recently used first."""
    if code is None:
        return []
    entries = sys.modules["torch"]._C._dynamo.eval_frame._debug_get_cache_entry_list(code)
    return [str(entry.compile_id) for entry in entries]


def _compiled_codes() -> dict[tuple[str, int, str], CodeType]:
    codes = (reference() for reference in sys.modules["torch._dynamo.convert_frame"].input_codes.seen)
    identify = load("torch._dynamo.pgo").CodeId.make
    return {_place(identify(code)): code for code in codes if _graphs(code)}


def _place(identity: Any) -> tuple[str, int, str]:
    return identity.name, identity.firstlineno, identity.file_hash


def _states() -> dict[FunctionKey, Any]:
    """Return the compiler's record of each function's inputs."""
    states, counts = {}, Counter[tuple[str, int, str]]()
    for identity, state in (load("torch._dynamo.pgo")._CODE_STATE or {}).items():
        place, position = _place(identity), _NO_CLOSURE
        if getattr(identity, "closure_hash", None) is not None:
            position = counts[place]
            counts[place] += 1
        states[*place, position] = state
    return states


def _encode(state: Any) -> tuple[Any, ...]:
    pgo = load("torch._dynamo.pgo")

    def plain(value: Any) -> Any:
        if isinstance(value, tuple):
            return tuple(map(plain, value))
        if isinstance(value, pgo.InferStride):
            return [value.dim]
        return _DYNAMIC if value is pgo.auto_dynamic else _UNSET if value is pgo.auto_unset else value

    entries = sorted(state.automatic_dynamic.items())
    return tuple((source, plain((entry.scalar, entry.size, entry.stride))) for source, entry in entries)


def _decode_entry(fields: tuple[Any, ...]) -> Any:
    pgo = load("torch._dynamo.pgo")

    def original(value: Any) -> Any:
        if type(value) is tuple:
            return tuple(map(original, value))
        if type(value) is list:
            return pgo.InferStride(*value)
        return {_DYNAMIC: pgo.auto_dynamic, _UNSET: pgo.auto_unset}.get(value, value)

    return pgo.FrameStateSizeEntry(*original(fields))
