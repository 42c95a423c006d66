"""The script's monotonic clocks, which continue those of the rank that is restored. Must not import torch.

These clocks count from a node's boot, so the readings in a snapshot mean nothing on another node. A process cannot
shift its own clocks in the kernel. So the functions of `time` are redirected, but only once they need an offset.
"""

from __future__ import annotations

import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, NamedTuple

from keepstep.patching.builtin_functions import implementation_of, redirect
from keepstep.patching.imports import when_imported
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.system.linux import CLOCK_BOOTTIME
from keepstep.transparent import notices
from keepstep.transparent.process import cpython

_CLOCKS = (time.CLOCK_MONOTONIC, time.CLOCK_MONOTONIC_RAW, CLOCK_BOOTTIME)
_CLOCK_MONOTONIC_COARSE = 6
# On the rank's own node, the computed offset is only the time between the readings of two clocks.
_TOLERANCE_NS = 10**9
_FUNCTIONS = {
    name + suffix: getattr(time, name + suffix)
    for name in ("monotonic", "perf_counter", "clock_gettime")
    for suffix in ("", "_ns")
}
# These keep the node's clocks. Keepstep shares its readings with the agent. The others use theirs only for the
# deadlines of waits, which may be running when the offsets change, and which no snapshot holds.
_NODE_CLOCK_PACKAGES = frozenset(
    {
        "keepstep",
        "asyncio",
        "concurrent",
        "multiprocessing",
        "queue",
        "socketserver",
        "subprocess",
        "threading",
    }
)

# The script, or a library that it uses for its tests, may replace the attribute of `time`.
_node_clock_ns = time.clock_gettime_ns
_offsets_ns: dict[int, int] = {}  # by clock; empty until the functions are redirected


class ClockReading(NamedTuple):
    """The wall time and the script's monotonic clocks at one moment. It is stored as a list, in this order."""

    wall_ns: int
    monotonic_ns: int
    raw_ns: int
    boot_ns: int


def read() -> ClockReading:
    """Return the clocks as the script sees them."""
    values_ns = [_node_clock_ns(clock) + _offsets_ns.get(clock, 0) for clock in _CLOCKS]
    return ClockReading(_node_clock_ns(time.CLOCK_REALTIME), *values_ns)


def continue_from(reading: ClockReading | None, *, counts_pause: bool = True) -> None:
    """Make the script's clocks continue those of another process.

    Args:
        reading: That process's. It is None in the snapshots of releases up to 0.4.0, and nothing changes then.
        counts_pause: Whether the wall time since `reading` is added, as it has been for the surviving ranks.
    """
    if reading is None:
        return
    own = read()
    pause_ns = max(0, own.wall_ns - reading.wall_ns) if counts_pause else 0
    leads_ns = {
        clock: ours - theirs for clock, ours, theirs in zip(_CLOCKS, own[1:], reading[1:], strict=True)
    }
    if all(lead_ns >= 0 and abs(lead_ns - pause_ns) < _TOLERANCE_NS for lead_ns in leads_ns.values()):
        return
    shifted_ns = {clock: _offsets_ns.get(clock, 0) + pause_ns - leads_ns[clock] for clock in _CLOCKS}
    shifted_ns[_CLOCK_MONOTONIC_COARSE] = shifted_ns[time.CLOCK_MONOTONIC]
    set_offsets(shifted_ns)


def offsets() -> dict[int, int]:
    """Return the argument of `set_offsets` for a child process that is not forked."""
    return dict(_offsets_ns)


def set_offsets(offsets_ns: Mapping[int, int]) -> None:
    """Let the script's clocks lead the node's by `offsets_ns`. If that is impossible, the status gets a notice."""
    if offsets_ns and not _offsets_ns:
        try:
            _redirect_functions()
        except Exception as error:  # most scripts only log their readings, and must still be restored
            notices.add(
                f"a restored rank's monotonic clocks do not continue the lost rank's ({error}), so a time limit "
                "in the script may end early or late. Measure it with time.time()"
            )
            return
    _offsets_ns.update(offsets_ns)


def _redirect_functions() -> None:
    if reason := cpython.why_build_is_unsupported():
        raise TypeError(reason)
    unshifted = _NODE_CLOCK_PACKAGES | _waiting_libraries()
    for function in _FUNCTIONS.values():
        redirect(function, _shifted(implementation_of(function), unshifted))


def _shifted(original: Callable[..., Any], unshifted: frozenset[str]) -> Callable[..., Any]:
    """Return a clock function that adds its offset, unless its caller's module or package is in `unshifted`."""
    is_ns = original.__name__.endswith("_ns")
    # Finalizers read the clocks at exit, when this module's globals may have been cleared.
    offsets_ns = _offsets_ns
    get_frame = sys._getframe
    default_clock = time.CLOCK_MONOTONIC

    def read_clock(*arguments: int) -> Any:
        value = original(*arguments)
        try:
            module = get_frame(1).f_globals["__name__"]
            if module in unshifted or module.partition(".")[0] in unshifted:
                return value
        except (ValueError, KeyError, AttributeError):  # the caller is native code, or is in no module
            pass
        offset_ns = offsets_ns.get(arguments[0] if arguments else default_clock, 0)
        return value + (offset_ns if is_ns else offset_ns / 1e9)

    when_imported("torch", lambda torch: _hide_from_compiler(read_clock))
    return read_clock


def _hide_from_compiler(function: Callable[..., Any]) -> None:
    """Keep Dynamo from compiling `function` after the graph break that a clock causes."""
    from keepstep.worker.process.uncompiled import never_compile

    never_compile(function)


def _waiting_libraries() -> set[str]:
    """Return the libraries' modules in which another thread may be waiting for a deadline.

    Such a module keeps the node's clocks in all threads, because a watchdog compares the readings of two.
    The script's own threads get their variables from the snapshot.
    """
    tops = sys._current_frames()
    del tops[threading.get_ident()]
    return {
        frame.f_globals.get("__name__", "")
        for top in tops.values()
        for frame, _ in traceback.walk_stack(top)
        if _names_clock(frame) and origin_of(frame.f_code.co_filename) is not CodeOrigin.SCRIPT
    }


def _names_clock(frame: FrameType) -> bool:
    addresses = set(map(id, _FUNCTIONS.values()))
    return any(
        name in _FUNCTIONS or id(frame.f_globals.get(name)) in addresses for name in frame.f_code.co_names
    )
