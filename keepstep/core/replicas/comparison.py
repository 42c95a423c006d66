"""Compare per-tensor checksums of ranks: derive replica sets and find ranks that differ from a majority."""

from __future__ import annotations

import enum
import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.errors import WireError

MAX_TABLE_BYTES = 64 << 20
MAX_OPEN_ROUNDS = 32
MAX_LISTED_NAMES = 3


class ReplicaKind(enum.IntEnum):
    """How strongly a piece of state is expected to be equal across replicas, weakest first."""

    PER_RANK = 0  # already known to differ
    UNMANAGED = 1  # counters, buffers, weight averages
    TRAINED = 2  # trained without a wrapper: the script reduces its gradients, or does not
    SYNCHRONIZED = 3  # kept equal by DDP or FSDP


class ReplicaEntry(NamedTuple):
    """One tensor or protected object on one rank."""

    checksum: int
    bytes: int
    kind: ReplicaKind


Table = Mapping[str, ReplicaEntry]


def encode(table: Table) -> bytes:
    """Serialize a table. Equal tables give equal bytes, so the common case needs no decoding."""
    return zlib.compress(json.dumps(table, sort_keys=True, separators=(",", ":")).encode(), 1)


def decode(data: bytes) -> dict[str, ReplicaEntry]:
    """Invert `encode`. Raises WireError for malformed data."""
    try:
        rows = json.loads(zlib.decompressobj().decompress(data, MAX_TABLE_BYTES))
        return {
            name: ReplicaEntry(int(value), int(size), ReplicaKind(kind))
            for name, (value, size, kind) in rows.items()
        }
    except (zlib.error, ValueError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise WireError(f"malformed checksum table: {error}") from None


def list_names(names: Sequence[str]) -> str:
    """Format names for a log line."""
    rest = len(names) - MAX_LISTED_NAMES
    return ", ".join(name[:200] for name in names[:MAX_LISTED_NAMES]) + (f" and {rest} more" * (rest > 0))


def _partition(tables: Mapping[int, Table], members: Iterable[int], names: Sequence[str]) -> list[list[int]]:
    """Group members that agree on all of `names`, the largest group first."""
    groups: dict[tuple[int | None, ...], list[int]] = {}
    for member in sorted(members):
        table = tables[member]
        key = tuple(table[name].checksum if name in table else None for name in names)
        groups.setdefault(key, []).append(member)
    return sorted(groups.values(), key=lambda group: -len(group))


def _entries(tables: Iterable[Table]) -> dict[str, set[ReplicaEntry]]:
    """Return the distinct entries for each name. Callers share one object between ranks with equal tables."""
    found: dict[str, set[ReplicaEntry]] = {}
    for table in {id(table): table for table in tables}.values():
        for name, entry in table.items():
            found.setdefault(name, set()).add(entry)
    return found


def decode_all(encoded: Mapping[int, bytes]) -> dict[int, Table]:
    """Decode each distinct table once. Raises WireError."""
    tables = {data: decode(data) for data in set(encoded.values())}
    return {member: tables[data] for member, data in encoded.items()}


@dataclass(frozen=True, slots=True)
class Comparison:
    """The differences within one replica set.

    Attributes:
        corrupted: Names of synchronized state that differs.
        by_design: Names of other state that differs.
        agreeing: The largest group of members with equal synchronized state.
        outvoted: All other members if that group is a strict majority, otherwise empty.
    """

    corrupted: tuple[str, ...]
    by_design: tuple[str, ...]
    agreeing: tuple[int, ...]
    outvoted: tuple[int, ...]


def compare(tables: Mapping[int, Table]) -> Comparison:
    """Compare the tables of one replica set, taken after the same step."""
    corrupted: list[str] = []
    by_design: list[str] = []
    for name, entries in sorted(_entries(tables.values()).items()):
        if len({entry.checksum for entry in entries}) > 1:
            synchronized = min(entry.kind for entry in entries) is ReplicaKind.SYNCHRONIZED
            (corrupted if synchronized else by_design).append(name)
    agreeing = _partition(tables, tables, corrupted)[0]
    outvoted = sorted(tables.keys() - agreeing) if 2 * len(agreeing) > len(tables) else []
    return Comparison(tuple(corrupted), tuple(by_design), tuple(agreeing), tuple(outvoted))


@dataclass(frozen=True, slots=True)
class SourceChoice:
    """The sources of a copy.

    Attributes:
        sources: Members with equal tables.
        unverified: Names that differ between the candidates, and in which `sources` may differ from the lost rank.
    """

    sources: tuple[int, ...]
    unverified: tuple[str, ...]


def choose_sources(
    tables: Mapping[int, Table],
    comparison: Comparison,
    samples: Mapping[int, Mapping[str, int]],
    lost: Mapping[str, int],
) -> SourceChoice:
    """Choose among holders whose state differs by design, such as experts that have begun to diverge.

    Args:
        comparison: The result of `compare` for `tables`.
        samples: For each holder, checksums of a slice of its tensors.
        lost: The same for the lost rank, taken at the same step. Empty if its record is lost.
    """
    misses = {
        member: sum(lost.get(name, value) != value for name, value in samples[member].items())
        for member in comparison.agreeing
    }
    closest = [member for member, count in misses.items() if count == min(misses.values())]
    is_identified = not misses[closest[0]] and len(closest) < len(misses)

    def is_shared(name: str) -> bool:
        # Equal slices can be a coincidence, such as rows that nobody has trained. They are not if the state is
        # held in groups: then each holder has a partner, except the one whose partner was the lost rank.
        groups = _partition(tables, comparison.agreeing, [name])
        return all(set(closest) <= set(group) if closest[0] in group else len(group) > 1 for group in groups)

    return SourceChoice(
        tuple(member for member in closest if tables[member] == tables[closest[0]]),
        tuple(name for name in comparison.by_design if not (is_identified and is_shared(name))),
    )


@dataclass(frozen=True, slots=True)
class ReplicaSet:
    """Ranks that can rebuild each other.

    Attributes:
        ranks: The members, in ascending order.
        per_rank: Names of state that differs among them and is backed up per rank instead.
        split_by: Names of state that separates them from ranks of the same structure.
    """

    ranks: tuple[int, ...]
    per_rank: tuple[str, ...] = ()
    split_by: tuple[str, ...] = ()


def derive_sets(tables: Mapping[int, Table], per_rank_bytes: int) -> list[ReplicaSet]:
    """Split ranks whose parameters have equal names and shapes into true replica sets.

    Trained tensors that every rank shares with another one (pipeline stages, experts) define the sets. What still
    differs becomes per-rank state up to `per_rank_bytes`; anything beyond that splits the sets further.
    """
    entries = _entries(tables.values())
    distinct = {id(table): table for table in tables.values()}.values()
    partitions = {
        name: _partition(tables, tables, [name])
        for name, found in sorted(entries.items())
        if len({entry.checksum for entry in found}) > 1 or any(name not in table for table in distinct)
    }
    kinds = {name: min(entry.kind for entry in entries[name]) for name in partitions}
    sizes = {name: max(entry.bytes for entry in entries[name]) for name in partitions}
    shared = [
        name for name, groups in partitions.items() if kinds[name] >= ReplicaKind.TRAINED and groups[-1][1:]
    ]
    # Equal values can be a coincidence, such as unused experts. Such a split would leave ranks without a replica.
    if len(_partition(tables, tables, shared)[-1]) < 2:
        shared = []
    sets = []
    for ranks in _partition(tables, tables, shared):
        per_rank: list[str] = []
        split_by, room = list(shared), per_rank_bytes
        for name in sorted(partitions, key=sizes.__getitem__):
            groups = _partition(tables, ranks, [name])
            if len(groups) == 1 or (
                kinds[name] is ReplicaKind.SYNCHRONIZED and 2 * len(groups[0]) > len(ranks)
            ):
                continue  # equal, or corrupted on a minority, which the periodic comparison reports
            room -= sizes[name]
            (per_rank if room >= 0 else split_by).append(name)
        for group in _partition(tables, ranks, split_by):
            sets.append(
                ReplicaSet(tuple(group), tuple(sorted(per_rank)) if group[1:] else (), tuple(split_by))
            )
    return sets


@dataclass(slots=True)
class ComparisonState:
    """What the controller remembers about periodic comparisons since the ranks last started."""

    rounds: dict[str, dict[str, dict[int, bytes]]] = field(default_factory=dict)  # shard, lineage, worker
    rebuilt: dict[int, int] = field(default_factory=dict)  # rank -> step at which it was last outvoted
    has_reported_nan: bool = False

    def add(self, shard: str, lineage: str, worker: int, table: bytes, size: int) -> dict[int, bytes] | None:
        """Store a worker's table. Returns all tables of that step once `size` workers have reported."""
        rounds = self.rounds.setdefault(shard, {})
        tables = rounds.setdefault(lineage, {})
        tables[worker] = table
        if len(tables) >= size:
            return rounds.pop(lineage)
        if len(rounds) > MAX_OPEN_ROUNDS:
            del rounds[next(iter(rounds))]
        return None
