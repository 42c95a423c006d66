"""Decides which differences between the rank's snapshot and the drill's matter.

Tensors, generators, containers and integers must be equal. Floats need not be: they are mostly timings, and one that
feeds into training shows in the tensors of the following step, which the drill also repeats.
"""

from __future__ import annotations

import re

from keepstep.transparent.census.exemptions import NAMES
from keepstep.transparent.snapshot import Difference

# Values that describe the process or the clock, rather than the training.
_MEASUREMENT = re.compile(
    r"(^|[^a-z])(p?pid|tid|ident|host(name)?|time(stamp|r)?|clock|eta|elapsed|duration|now|[nmu]s|sec(ond)?s?"
    r"|speed|throughput|[tm]flops|mfu|mem(ory)?|rss)s?($|[^a-z])"
)
_LAST_NAME = re.compile(r"[A-Za-z_]\w*(?=[\W\d]*$)")
_NUMBER = re.compile(r"\s*[-+]?\d[\d.,:]*(e[-+]?\d+)?")
_CLOCK_TYPES = ("datetime.", "time.struct_time")
# The drill writes to its own copies of files. What it reads shows in its tensors, and read-ahead may differ.
_FILE_TYPES = ("_io.",)
_FLOAT_TYPES = ("numpy.float",)
# Consoles and trackers, as for the census; and the loaders' checkpoints, which depend on timing.
_EXEMPT_OWNERS = tuple(f"{name}." for name in NAMES if not name.startswith(("__", "torch", "tqdm")))
# A progress bar also holds the iterator over the data, so only its own values may differ.
_PROGRESS_BAR = re.compile("tqdm|progress_?bar", re.IGNORECASE)
_CONTAINERS = ("builtins.dict", "builtins.list", "builtins.tuple", "collections.deque", "cell")


def matters(difference: Difference) -> bool:
    """Return whether a replacement with this difference might train differently."""
    owners = difference.owners
    if any(owner.startswith(_EXEMPT_OWNERS + _CLOCK_TYPES + _FILE_TYPES) for owner in owners):
        return False
    holder = next((owner for owner in reversed(owners) if owner not in _CONTAINERS), "")
    if _PROGRESS_BAR.search(holder) or holder.startswith(_FLOAT_TYPES):
        return False
    if difference.kind not in ("box", "scope", "variables", "cell", "generator"):
        return True
    name = _LAST_NAME.search(difference.path)
    if name is not None and _MEASUREMENT.search(name.group().lower()):
        return False
    return not _equal_but_for_floats(difference.left, difference.right)


def _equal_but_for_floats(left: object, right: object) -> bool:
    if type(left) is float and type(right) is float:
        return True
    if type(left) is str and type(right) is str:  # such as a line for the log
        return _NUMBER.sub("0", left) == _NUMBER.sub("0", right)
    if type(left) is tuple and type(right) is tuple:
        return len(left) == len(right) and all(map(_equal_but_for_floats, left, right))
    return left == right
