"""Decides which differences between the rank's snapshot and the drill's matter.

Tensors, generators, containers and integers must be equal. Floats need not be: they are mostly timings, and one that
feeds into training shows in the tensors of the following step, which the drill also repeats. The same holds for
an integer that the drill has read from its own process or from a clock.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from collections.abc import Callable, Sequence

import torch

from keepstep.core.repeated_step import SAME_DATA_LIMIT, StepComparison, differs_clearly
from keepstep.transparent.census.exemptions import NAMES
from keepstep.transparent.drill.observable import FLOATS, TENSOR_KINDS
from keepstep.transparent.process import clocks
from keepstep.transparent.snapshot import Difference
from keepstep.transparent.snapshot.images.comparison import SHARED_OBJECT

# Values that describe the process or the clock, rather than the training.
_MEASUREMENT = re.compile(
    r"(^|[^a-z])(p?pid|tid|ident|host(name)?|time(stamp|r)?|clock|eta|elapsed|duration|now|[nmu]s|sec(ond)?s?"
    r"|speed|throughput|[tm]flops|mfu|mem(ory)?|rss)s?($|[^a-z])"
)
# The same for tensors and arrays, where `time` and `memory` may well belong to the model.
# Gymnasium's statistics wrappers read the clock into the array `episode_start_times`.
_TIMINGS = re.compile(
    r"(^|[^a-z])(elapsed|duration|latenc(y|ie)|timing|throughput|(step|iter|batch|data|episode_start)_?time)s?"
    r"($|[^a-z])"
)
# A meter has the name, and keeps its readings in an attribute: `meters['train/time'].history`.
_METER_NAME = re.compile(r"([A-Za-z_]\w*)(?:'\])?\.\w+$")
_LAST_NAME = re.compile(r"[A-Za-z_]\w*(?=[\W\d]*$)")
# Trackers group their metrics by the start of the key: `metrics['throughput/device/TPS']`.
_METRIC_GROUP = re.compile(r"\['(\w+)/[^\]]*\]$")
_NUMBER = re.compile(r"\s*[-+]?\d[\d.,:]*(e[-+]?\d+)?")
_CLOCK_TYPES = ("datetime.", "time.struct_time")
# The drill writes to its own copies of files. What it reads shows in its tensors, and read-ahead may differ.
_FILE_TYPES = ("_io.", "pyarrow.lib.NativeFile")
# What only these lead to is console output, and a progress bar prints by the clock.
_STANDARD_STREAMS = ("sys.stdout", "sys.stderr")
_PLACEMENT_TYPES = ("torch.distributed.tensor.placement_types.",)
_FLOAT_TYPES = ("numpy.float",)
# Consoles and trackers, as for the census; and the loaders' checkpoints, which depend on timing.
_EXEMPT_OWNERS = tuple(f"{name}." for name in NAMES if not name.startswith(("__", "torch", "tqdm")))
# A progress bar also holds the iterator over the data, so only its own values may differ.
_PROGRESS_BAR = re.compile("tqdm|progress_?bar", re.IGNORECASE)
_CONTAINERS = ("builtins.dict", "builtins.list", "builtins.tuple", "collections.deque", "cell")
_COUNTER_OFFSET = 1500
_HIGH_ADDRESSES, _ALIGNMENT = range(1 << 46, 1 << 48), 16  # memory that was freed is in no mapping
MAX_LISTED = 3


class ProcessValues:
    """Recognizes the integers that this process has read from itself since this object was made.

    Those are its ids, addresses, clocks and autograd's counters. The rank had other values, and so would a replacement.
    """

    def __init__(self) -> None:
        # A counter that starts at 0 could be mistaken for one of the script's.
        for _ in range(_COUNTER_OFFSET):
            _autograd_counters()
        self._first = _readings()
        self._ranges: list[range] = []
        self._mappings: list[range] = []

    def close(self) -> None:
        """End the period in which the script may have read values."""
        self._ranges = [range(first, last + 1) for first, last in zip(self._first, _readings(), strict=True)]
        with open("/proc/self/maps", "rb") as maps:
            bounds = (line.split()[0].split(b"-") for line in maps)
            self._mappings = [range(int(start, 16), int(end, 16)) for start, end in bounds]

    def explains(self, theirs: int, ours: int) -> bool:
        """Return whether `ours` is such a value, where the rank has `theirs`."""
        if any(ours in readings for readings in self._ranges):
            return True
        is_address = ours in _HIGH_ADDRESSES or any(ours in mapping for mapping in self._mappings)
        return is_address and theirs > 0 and ours % _ALIGNMENT == theirs % _ALIGNMENT == 0


def _autograd_counters() -> list[int]:
    """Return the number of a new backward pass and that of the next autograd node, which advances both."""
    tasks: list[int] = []
    with torch.inference_mode(False), torch.enable_grad():
        leaf = torch.zeros((), dtype=torch.float32, device="cpu", requires_grad=True)
        handle = leaf.register_hook(lambda _: tasks.append(torch._C._current_graph_task_id()))
        type(handle).next_id = handle.id  # the script's handles must get the ids that they have on the rank
        leaf.neg().backward()
    return [tasks[0], torch.autograd._get_sequence_nr()]


def _readings() -> list[int]:
    clocks_ns = (time.time_ns(), clocks.read().monotonic_ns)
    times = [now_ns // unit for now_ns in clocks_ns for unit in (1, 10**3, 10**6)] + [clocks_ns[0] // 10**9]
    return [*_autograd_counters(), os.getpid(), threading.get_ident(), *times]


def matters(
    difference: Difference, is_local: Callable[[int, int], bool] = lambda theirs, ours: False
) -> bool:
    """Return whether a replacement with this difference might train differently.

    Args:
        is_local: Tells the integers that describe a process, like `ProcessValues.explains`.
    """
    owners = difference.owners
    if any(owner.startswith(_EXEMPT_OWNERS + _CLOCK_TYPES + _FILE_TYPES) for owner in owners):
        return False
    if difference.path.startswith(_STANDARD_STREAMS):
        return False
    holder = next((owner for owner in reversed(owners) if owner not in _CONTAINERS), "")
    # A restored DTensor keeps its own placements if they are equal. They are immutable, so sharing has no effect.
    if holder.startswith(_PLACEMENT_TYPES) and difference.left == SHARED_OBJECT:
        return False
    if _PROGRESS_BAR.search(holder) or holder.startswith(_FLOAT_TYPES):
        return False
    is_plain = difference.kind in ("block", "box", "history", "scope", "variables", "cell", "generator")
    if not is_plain and not (owners and difference.kind in TENSOR_KINDS):
        return True
    name = _LAST_NAME.search(difference.path)
    if name is not None and (_MEASUREMENT if is_plain else _TIMINGS).search(name.group().lower()):
        return False
    if (group := _METRIC_GROUP.search(difference.path)) and _TIMINGS.search(group.group(1).lower()):
        return False
    if not is_plain:
        return not _is_in_time_meter(difference)
    return not _equivalent(difference.left, difference.right, is_local)


def _is_in_time_meter(difference: Difference) -> bool:
    """Return whether the difference is in a NumPy array of an object that is named after a timing."""
    meter = _METER_NAME.search(difference.path)
    if meter is None or difference.owners[-1] != "numpy.ndarray":
        return False
    name = meter.group(1).lower()
    return name.rpartition("_")[2] in ("time", "timer") or _TIMINGS.search(name) is not None


def why_not_kernels(
    differences: Sequence[Difference], steps: Sequence[StepComparison], *, has_other_inputs: bool
) -> str | None:
    """Return the evidence that missing state has made a drill's steps differ, or None if kernels may have.

    None proves nothing: missing state can also change floating-point values a little.

    Args:
        differences: Those that matter, between the snapshots after the steps.
        steps: The comparisons of each step's batches and losses.
        has_other_inputs: The inputs of a collective have differed.
    """
    for step in filter(differs_clearly, steps):
        if step.batches_differ:
            return "its batches differ"
        return f"its loss differs by {step.loss_difference:.0%}"
    # The first forward pass has the rank's exact weights, and most kernels vary only in their backward passes.
    if (first_difference := steps[0].loss_difference or 0.0) > SAME_DATA_LIMIT and not _may_autotune():
        return f"the loss of its first step differs by {first_difference:.1e} of its size"
    if others := [difference for difference in differences if difference.kind != FLOATS]:
        return f"more than rounding differs in {listed(others)}"
    # Only the differences in gradients and optimizers have no owners.
    if not has_other_inputs and all(difference.owners for difference in differences):
        return "its gradients and parameters repeat"
    # With `warn_only`, PyTorch still uses kernels that are not deterministic, such as flash attention's.
    if (
        torch.are_deterministic_algorithms_enabled()
        and not torch.is_deterministic_algorithms_warn_only_enabled()
    ):
        return "deterministic algorithms are on"
    return None


def has_compiled() -> bool:
    """Return whether `torch.compile` has compiled anything in this process."""
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    return bool(counters.get("stats", {}).get("unique_graphs"))


def _may_autotune() -> bool:
    """Return whether timing may have chosen other kernels for this process than for the rank."""
    return torch.backends.cudnn.benchmark or has_compiled()


def listed(differences: Sequence[Difference]) -> str:
    """Name the first differences, with their values if these are numbers."""
    names = {
        found.path: f" ({found.right}, where the rank has {found.left})"
        if type(found.left) is type(found.right) is int
        else ""
        for found in differences
    }
    more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(path + values for path, values in list(names.items())[:MAX_LISTED]) + more


def _equivalent(left: object, right: object, is_local: Callable[[int, int], bool]) -> bool:
    if type(left) is float and type(right) is float:
        return True
    if type(left) is int and type(right) is int:
        return left == right or is_local(left, right)
    if type(left) is str and type(right) is str:  # such as a line for the log
        return _NUMBER.sub("0", left) == _NUMBER.sub("0", right)
    if type(left) is tuple and type(right) is tuple:
        return len(left) == len(right) and all(
            _equivalent(x, y, is_local) for x, y in zip(left, right, strict=True)
        )
    return left == right
