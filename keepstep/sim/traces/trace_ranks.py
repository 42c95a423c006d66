"""Turn a trace's ranks, node names and GPU indexes into ranks, and infer the size of its cluster."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from keepstep.core.text import counted
from keepstep.errors import UsageError
from keepstep.inputs.hostlist import HostlistError, TooManyNamesError, expand
from keepstep.inputs.messages import quoted
from keepstep.inputs.quantities import QuantityError, count
from keepstep.sim.traces.trace_columns import Columns
from keepstep.sim.traces.trace_options import TraceOptions, TraceRecord

MAX_RANK = 10**12 - 1
MAX_LISTED_NODES = 5_000_000  # in all different host lists together

_HOST_NAME = re.compile(r"[^\W\d_]\D*\d")
_GPU_INDEX = re.compile(r"(?:(?:gpu|cuda)[ :_-]?)?(\d{1,6})(?:[.,]0)?", re.IGNORECASE)
_NODE_NUMBER = re.compile(r"(\d{1,6})(?:[.,]0)?")


def read_ranks(
    records: Sequence[TraceRecord],
    rows: Sequence[TraceRecord],
    columns: Columns,
    options: TraceOptions,
    notes: list[str],
) -> tuple[list[int | None], int | None]:
    """Return each failure's rank and the trace's number of GPUs, as far as they are known.

    `rows` includes those that describe machines without a failure. Assumptions are appended to `notes`.
    """
    given = [record.rank for record in records if record.rank not in ("", "-")]
    named = bool(given) and all(_HOST_NAME.match(rank) for rank in given)
    ranks: list[int | None]
    if given and not named:
        padded = all(rank.endswith(".000") for rank in given)
        ranks = [_rank(record, padded) for record in records]
        if any(record.node for record in records):
            notes.append(f"Used the ranks, and ignored the nodes in {quoted(columns.name('node'))}.")
    elif named or any(record.node for record in records):
        if named:
            notes.append(f"Read the names in {quoted(columns.name('rank'))} as nodes.")
        return _of_nodes(records, rows, "rank" if named else "node", columns, options, notes)
    else:
        ranks = _gpu_indexes(records, columns, notes)
    highest = max((rank for rank in ranks if rank is not None), default=None)
    if highest is None:
        return ranks, options.gpus
    if options.gpus is None:
        notes.append(
            f"Assumed the trace's size from its highest rank, {highest:,}; it may be larger (--trace-gpus)."
        )
    elif highest >= options.gpus:
        raise UsageError(
            f"{records[ranks.index(highest)].where}: rank {highest} exceeds --trace-gpus {options.gpus}"
        )
    return ranks, options.gpus or highest + 1


def _rank(record: TraceRecord, padded: bool) -> int | None:
    """Parse a rank. `padded` means that the whole column is written with three decimals."""
    if record.rank.lower() in ("", "-", "none"):
        return None
    # A rank is whole, so a mark before three digits separates thousands, whichever mark it is.
    text = record.rank.removesuffix(".000") if padded else re.sub(r"[.,]0{1,2}$", "", record.rank)
    if re.fullmatch(r"[1-9]\d{0,2}(?:\.\d{3})+", text):
        text = text.replace(".", "")
    try:
        return count(text, "rank", most=MAX_RANK)
    except QuantityError:
        raise UsageError(
            f"{record.where}: rank must be a non-negative integer below 10^12, not {quoted(record.rank)}"
        ) from None


def _gpu_indexes(records: Sequence[TraceRecord], columns: Columns, notes: list[str]) -> list[int | None]:
    matches = [_GPU_INDEX.fullmatch(record.gpu) for record in records]
    if other := next(
        (one for one, match in zip(records, matches, strict=True) if one.gpu and not match), None
    ):
        notes.append(f"Ignored {quoted(columns.name('gpu'))}: {quoted(other.gpu)} is not the index of a GPU.")
        return [None] * len(records)
    return [int(match[1]) if match else None for match in matches]


def _of_nodes(
    records: Sequence[TraceRecord],
    rows: Sequence[TraceRecord],
    of: str,
    columns: Columns,
    options: TraceOptions,
    notes: list[str],
) -> tuple[list[int | None], int]:
    def node(record: TraceRecord) -> tuple[str, str]:
        return record.system, getattr(record, of).casefold()

    per_node = columns.layout.node_gpus or options.node_gpus
    cells = dict.fromkeys(cell for cell in map(node, rows) if cell[1] not in ("", "-", "none assigned"))
    lists = host_lists([text for _, text in cells], notes)
    names = sorted(
        {(system, name) for system, text in cells for name in lists.get(text, [text])}, key=_natural
    )
    numbers = {name: int(match[1]) for name in names if (match := _NODE_NUMBER.fullmatch(name[1]))}
    numbered = bool(names) and len(numbers) == len(names) and len({system for system, _ in names}) == 1
    if not numbered:
        numbers = {name: place for place, name in enumerate(names)}
    slots = _gpu_indexes(records, columns, notes)
    highest_slot = max((slot for slot in slots if slot is not None), default=0)
    if highest_slot >= per_node:
        notes.append(f"Warning: the trace has GPU {highest_slot}, but nodes have {per_node} (--node-gpus).")
    seen: Counter[int] = Counter()
    ranks: list[int | None] = []
    for (system, text), slot in zip(map(node, records), slots, strict=True):
        listed = lists.get(text, [text])
        number = numbers.get((system, listed[len(ranks) % len(listed)]))
        if number is None:
            ranks.append(None)
            continue
        # Without an index, the failures of a node take its GPUs in turn.
        ranks.append(number * per_node + (seen[number] if slot is None else slot) % per_node)
        seen[number] += 1
    nodes = max(numbers.values(), default=0) + 1
    each = f"{counted(per_node, 'GPU')} per node"
    notes.append(f"Assumed {each}{'' if columns.layout.node_gpus else ' (--node-gpus)'}.")
    if options.gpus is None:
        source = (
            f"its highest node number, {nodes - 1:,}" if numbered else f"the nodes that it names, {nodes:,}"
        )
        notes.append(f"Assumed the trace's size from {source}; it may be larger (--trace-gpus).")
    return ranks, options.gpus or nodes * per_node


def host_lists(cells: Sequence[str], notes: list[str]) -> dict[str, list[str]]:
    """Expand the cells that are host lists, such as gpu[01-04]."""
    lists, left, malformed = {}, MAX_LISTED_NODES, []
    for text in cells:
        if "[" not in text and ("," not in text or " " in text or _NODE_NUMBER.fullmatch(text)):
            continue
        try:
            lists[text] = expand(text, left) or [text]
            left -= len(lists[text])
        except TooManyNamesError:
            raise UsageError(
                f"the host lists up to {quoted(text)} exceed the limit of {MAX_LISTED_NODES:,} names: "
                "pass --column node= and --trace-gpus"
            ) from None
        except HostlistError:
            malformed.append(text)
    if lists:
        notes.append("Read a row with a host list as one failure, on one of those nodes.")
    if malformed:
        notes.append(
            f"Warning: read {counted(len(malformed), 'malformed host list')}, such as {quoted(malformed[0])}, as one "
            "node each. Slurm's commands shorten them unless they get --parsable2."
        )
    return lists


def _natural(name: tuple[str, str]) -> tuple[str, str, str]:
    """Order names by their numbers, so that node2 comes before node10."""
    return name[0], re.sub(r"\d+", lambda digits: digits[0].zfill(8), name[1][:100]), name[1]
