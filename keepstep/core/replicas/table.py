"""The replica table: which ranks hold which parts of the job's state.

Replicas are identified by structure (`StatePart.identity` and the shard) and verified by comparing digests
taken after the same step. The caller supplies the live workers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from keepstep.core.events import FingerprintTaken, StateDescribed
from keepstep.core.timeouts import Workload
from keepstep.core.types import StatePart

PARAMETERS, OPTIMIZER, BUFFERS, VALUES = "parameters", "optimizer state", "buffers", "values"
PER_RANK = "per rank"  # state that differs by design and is saved in state records
LARGE_TABLES = "embedding tables"  # the name of per-rank state that is too large for state records
# Check results, which are stored in ledgers. A "twin" is a replica.
VERIFIED, DIFFERS, UNCHECKED, NO_REPLICA = "verified", "differs", "not checked", "no twin"
MAX_NAMED_HOLDINGS = 64  # tensor names are kept for this many distinct holdings
MAX_NAMES = 32
MAX_ROWS = 1024


@dataclass(frozen=True, slots=True)
class Holder:
    """The live worker that holds a rank's state, and where it runs."""

    worker: int
    node: str
    rack: str = ""


@dataclass(slots=True)
class Holding:
    """The state layout shared by a set of ranks."""

    shard: str
    place: str
    parts: tuple[StatePart, ...]
    ranks: set[int] = field(default_factory=set)


class ReplicaTable:
    """Each rank's description of its state. It is complete when all ranks have reported."""

    def __init__(self, world_size: int) -> None:
        self.world_size = world_size
        self.step = 0
        self.workload = Workload()  # the largest measurements of any rank
        self._served: dict[tuple[Any, ...], Holding] = {}
        self._of_rank: dict[int, Holding] = {}
        self._digests: dict[int, Mapping[str, str]] = {}
        self._digest_step = -1
        self._largest_bytes: int | None = None
        # (part, identity) -> (check result, differing ranks).
        self._checks: dict[tuple[str, str], tuple[str, tuple[int, ...]]] = {}

    @property
    def complete(self) -> bool:
        return len(self._of_rank) == self.world_size

    def shards(self) -> dict[int, str]:
        """Map each rank that has reported to its shard."""
        return {rank: holding.shard for rank, holding in self._of_rank.items() if holding.shard}

    def largest_bytes(self) -> int:
        """Return the largest state size of any rank, excluding per-rank state, or 0 if none has reported."""
        # Each worker that restarts asks, so the ranks are not scanned again until one has changed.
        if self._largest_bytes is None:
            held = (holding for holding in self._served.values() if holding.ranks)
            sizes = (sum(part.bytes for part in _shared(holding)) for holding in held)
            self._largest_bytes = max(sizes, default=0)
        return self._largest_bytes

    # ---- reports from ranks ----------------------------------------------------------------------

    def describe(self, event: StateDescribed) -> bool:
        """Record a rank's description. Return True if it completed the table."""
        if not 0 <= event.rank < self.world_size:
            return False
        before = self.complete
        self.step = max(self.step, event.step)
        self.workload = self.workload.merged(event.workload)
        self._put(event.rank, event.shard, event.place, event.parts)
        if self.complete and not before:
            self._compare()
            return True
        return False

    def fingerprint(self, event: FingerprintTaken) -> None:
        """Keep a rank's digests until all of one step can be compared."""
        if self.complete or event.step < self._digest_step:
            return
        if event.step > self._digest_step:
            self._digests, self._digest_step = {}, event.step
        self._digests[event.rank] = event.parts

    def mark_differing(self, ranks: Sequence[int]) -> None:
        """Record that a later comparison found these ranks' parameters or optimizer state to differ."""
        for rank in self._of_rank.keys() & ranks:
            for part in self._of_rank[rank].parts:
                if part.part in (PARAMETERS, OPTIMIZER):
                    self._checks[(part.part, part.identity)] = DIFFERS, tuple(ranks[:8])

    def _put(self, rank: int, shard: str, place: str, parts: Iterable[StatePart]) -> None:
        parts = tuple(parts)
        key = (shard, *((part.part, part.identity) for part in parts))
        older = self._of_rank.get(rank)
        if older is not None:
            older.ranks.discard(rank)
        holding = self._served.get(key)
        if holding is None:
            if len(self._served) >= MAX_NAMED_HOLDINGS:
                parts = tuple(_without_names(part) for part in parts)
            holding = self._served[key] = Holding(shard, place, parts)
        holding.ranks.add(rank)
        self._of_rank[rank] = holding
        if holding is not older:
            self._largest_bytes = None

    def _compare(self) -> None:
        """Compare the digests of each part across all ranks that hold it."""
        found: dict[tuple[str, str], dict[str, list[int]]] = {}
        for rank, holding in self._of_rank.items():
            digests = self._digests.get(rank, {})
            for part in _shared(holding):
                seen = found.setdefault((part.part, part.identity), {})
                seen.setdefault(digests.get(part.part, ""), []).append(rank)
        for key, by_digest in found.items():
            self._checks[key] = _check_digests(by_digest)
        self._digests = {}

    # ---- serialization ---------------------------------------------------------------------------

    def body(self) -> dict[str, Any]:
        """Return the JSON form that `load` reads."""
        holdings = []
        for holding in self._served.values():
            if holding.ranks:
                parts = []
                for part in holding.parts:
                    word, outliers = self._checks.get((part.part, part.identity), (UNCHECKED, ()))
                    parts.append({**_part_body(part), "check": word, "differing": list(outliers)})
                row = {"shard": holding.shard, "place": holding.place, "ranks": sorted(holding.ranks)}
                holdings.append({**row, "parts": parts})
        return {
            "step": self.step,
            "world_size": self.world_size,
            "holdings": holdings,
            "workload": asdict(self.workload),
        }

    @classmethod
    def load(cls, body: Mapping[str, Any]) -> ReplicaTable:
        """Invert `body`. Raises KeyError, TypeError or ValueError for malformed input."""
        replica_table = cls(int(body["world_size"]))
        replica_table.step = int(body["step"])
        replica_table.workload = Workload(**body.get("workload", {}))  # older ledgers have none
        for row in body["holdings"]:
            parts = []
            for one in row["parts"]:
                fields = {name: one[name] for name in _PART_FIELDS}
                parts.append(StatePart(**fields))
                checked = (str(one["check"]), tuple(int(rank) for rank in one["differing"]))
                replica_table._checks[(parts[-1].part, parts[-1].identity)] = checked
            for rank in row["ranks"]:
                replica_table._put(int(rank), str(row["shard"]), str(row["place"]), parts)
        return replica_table

    # ---- the table --------------------------------------------------------------------------------

    def table(self, holders: Mapping[int, Holder]) -> dict[str, Any]:
        """Return the current table. `holders` maps ranks to the live workers that have their state."""
        by_shard: dict[str, list[Holding]] = {}
        for holding in self._served.values():
            if holding.ranks:
                by_shard.setdefault(holding.shard, []).append(holding)
        shards = [self._shard_row(shard, of_it, holders) for shard, of_it in by_shard.items()]
        shards.sort(key=lambda row: (row["copies"], row["ranks"][:1]))
        parts = self._part_rows(holders)
        alone = self._alone(holders)
        return {
            "complete": self.complete,
            "described_ranks": len(self._of_rank),
            "world_size": self.world_size,
            "step": self.step,
            "bytes": sum(row["bytes"] for row in parts if row["part"] != PER_RANK),
            "nodes": len({holder.node for holder in holders.values()}),
            "racks": len({holder.rack for holder in holders.values() if holder.rack}),
            "parts": parts,
            "shards": shards[:MAX_ROWS],
            "shards_left_out": max(0, len(shards) - MAX_ROWS),
            "shard_count": len(shards),
            "least_copies": min((row["copies"] for row in shards), default=0),
            "least_nodes": min((len(row["nodes"]) for row in shards), default=0),
            "without_twin": sorted(rank for row in shards if row["copies"] < 2 for rank in row["ranks"]),
            "alone": alone[:MAX_NAMES],
            "alone_left_out": max(0, len(alone) - MAX_NAMES),
            "records": self._records(),
        }

    def _shard_row(
        self, shard: str, holdings: Iterable[Holding], holders: Mapping[int, Holder]
    ) -> dict[str, Any]:
        holdings = list(holdings)
        ranks = sorted(rank for holding in holdings for rank in holding.ranks)
        live = [holders[rank] for rank in ranks if rank in holders]
        parts = {part.part: part for holding in holdings for part in _shared(holding)}
        return {
            "shard": shard[:12],
            "place": holdings[0].place,
            "bytes": sum(part.bytes for part in parts.values()),
            "tensors": sum(part.tensors for part in parts.values()),
            "ranks": ranks,
            "copies": len(live),
            "workers": [holder.worker for holder in live],
            "nodes": sorted({holder.node for holder in live}),
            "racks": sorted({holder.rack for holder in live if holder.rack}),
            "check": self._check_result(((part.part, part.identity) for part in parts.values()), len(ranks)),
        }

    def _part_rows(self, holders: Mapping[int, Holder]) -> list[dict[str, Any]]:
        """Return one row per part, counting the bytes of each identity once."""
        found: dict[str, dict[str, tuple[StatePart, set[int]]]] = {}
        for holding in self._served.values():
            for part in holding.parts if holding.ranks else ():
                _, ranks = found.setdefault(part.part, {}).setdefault(part.identity, (part, set()))
                ranks |= holding.ranks
        return [self._part_row(name, pieces, holders) for name, pieces in found.items()]

    def _part_row(
        self, name: str, pieces: Mapping[str, tuple[StatePart, set[int]]], holders: Mapping[int, Holder]
    ) -> dict[str, Any]:
        own = name == PER_RANK
        dtypes: Counter[str] = Counter()
        for part, ranks in pieces.values():
            dtypes.update({kind: size * (len(ranks) if own else 1) for kind, size in part.dtypes.items()})
        live = [[holders[rank] for rank in ranks if rank in holders] for _, ranks in pieces.values()]
        copies = [1] if own else [len(of_piece) for of_piece in live]
        differing = {rank for identity in pieces for rank in self._checks.get((name, identity), ("", ()))[1]}
        return {
            "part": name,
            "tensors": sum(part.tensors * (len(ranks) if own else 1) for part, ranks in pieces.values()),
            "bytes": sum(part.bytes * (len(ranks) if own else 1) for part, ranks in pieces.values()),
            "dtypes": dict(dtypes),
            "pieces": sum(len(ranks) if own else 1 for _, ranks in pieces.values()),
            "least_copies": min(copies),
            "most_copies": max(copies),
            "least_nodes": 1 if own else min(len({holder.node for holder in piece}) for piece in live),
            "check": NO_REPLICA
            if own
            else self._check_result(
                ((name, identity) for identity in pieces), max(len(ranks) for _, ranks in pieces.values())
            ),
            "differing_ranks": sorted(differing)[:MAX_NAMES],
        }

    def _alone(self, holders: Mapping[int, Holder]) -> list[dict[str, Any]]:
        """Return the tensors without a live replica, largest first, with one row per name."""
        copies: Counter[tuple[str, str]] = Counter()
        for rank, holding in self._of_rank.items():
            copies.update((part.part, part.identity) for part in holding.parts if rank in holders)
        found: dict[tuple[str, str], dict[str, Any]] = {}
        for holding in self._served.values():
            for part in holding.parts if holding.ranks else ():
                if part.part != PER_RANK and copies[(part.part, part.identity)] > 1:
                    continue
                for name, size in part.largest.items():
                    kept = "records" if part.part == PER_RANK and name != LARGE_TABLES else "nowhere"
                    row = found.setdefault(
                        (part.part, name),
                        {"part": part.part, "name": name, "bytes": 0, "ranks": 0, "kept": kept},
                    )
                    row["bytes"] = max(row["bytes"], size)
                    row["ranks"] += len(holding.ranks)
        return sorted(found.values(), key=lambda row: (row["kept"] == "records", -row["bytes"], row["name"]))

    def _records(self) -> dict[str, int]:
        """Return the tensor count and size of the largest per-rank state."""
        own = [part for h in self._served.values() if h.ranks for part in h.parts if part.part == PER_RANK]
        largest = max(own, key=lambda part: part.bytes, default=None)
        return {"tensors": largest.tensors if largest else 0, "bytes": largest.bytes if largest else 0}

    def _check_result(self, keys: Iterable[tuple[str, str]], holders: int) -> str:
        if holders < 2:
            return NO_REPLICA
        words = {self._checks.get(key, (UNCHECKED, ()))[0] for key in keys}
        for word in (DIFFERS, UNCHECKED, VERIFIED):
            if word in words:
                return word
        return NO_REPLICA


def _check_digests(by_digest: Mapping[str, list[int]]) -> tuple[str, tuple[int, ...]]:
    """Return the check result for one part's digests, and the ranks that differ from the largest group."""
    holders = sum(len(ranks) for ranks in by_digest.values())
    digests_seen = {digest: ranks for digest, ranks in by_digest.items() if digest}
    if holders < 2:
        return NO_REPLICA, ()
    if len(digests_seen) > 1:
        most = max(digests_seen.values(), key=lambda ranks: (len(ranks), -min(ranks)))
        return DIFFERS, tuple(
            sorted(r for ranks in digests_seen.values() if ranks is not most for r in ranks)[:8]
        )
    return (VERIFIED if not by_digest.get("") else UNCHECKED), ()


def _shared(holding: Holding) -> list[StatePart]:
    """Return the parts that can be replicated."""
    return [part for part in holding.parts if part.part != PER_RANK]


_PART_FIELDS = ("part", "identity", "tensors", "bytes", "dtypes", "largest")


def _part_body(part: StatePart) -> dict[str, Any]:
    body = {name: getattr(part, name) for name in _PART_FIELDS}
    return {**body, "dtypes": dict(part.dtypes), "largest": dict(part.largest)}


def _without_names(part: StatePart) -> StatePart:
    return StatePart(
        part=part.part, identity=part.identity, tensors=part.tensors, bytes=part.bytes, dtypes=part.dtypes
    )
