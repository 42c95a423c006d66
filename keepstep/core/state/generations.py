"""Which map follows from which: pure functions over the ledger's generations.

Fencing is not stored anywhere: who was once a member and is no longer one never comes back.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import compress, count
from operator import ne
from typing import Any

from keepstep.core.types import Generation

# Of tens of thousands of ranks one or two change: whole stretches are compared before single ranks.
STRETCH = 256


def fresh_generation(generations: Sequence[Generation], workers: Sequence[int], store: str) -> Generation:
    """Every rank starts at the script's first line, played by `workers` in order of rank."""
    return Generation(number=len(generations), ranks=tuple(workers), fresh=True, store=store)


def ranks_of(workers: Collection[int], ranks: Sequence[int]) -> list[int]:
    """Which ranks they play, in order. `ranks`: who plays each."""
    wanted, found = frozenset(workers), list[int]()
    for start in range(0, len(ranks) if wanted else 0, STRETCH):
        some = ranks[start : start + STRETCH]
        if not wanted.isdisjoint(some):
            found += compress(count(start), map(wanted.__contains__, some))
    return found


def changed_ranks(before: Sequence[int | None], after: Sequence[int]) -> list[int]:
    """The ranks that another worker plays afterwards; both maps are of one world."""
    found = list[int]()
    for start in range(0, len(after), STRETCH):
        old, new = before[start : start + STRETCH], after[start : start + STRETCH]
        if old != new:
            found += compress(count(start), map(ne, old, new))
    return found


def vacant_ranks(newest: Generation, gone: Collection[int], retired: Collection[int] = ()) -> tuple[int, ...]:
    """The ranks whose player is gone and that no live donor can take back."""
    back = {rank for donor, rank in newest.donors.items() if donor not in gone and donor not in retired}
    return tuple(rank for rank in ranks_of(gone, newest.ranks) if rank not in back)


def succeeding_generation(
    newest: Generation,
    gone: Collection[int],
    spares: Sequence[int],
    store: str,
    retired: Collection[int] = (),
) -> Generation:
    """The next map without those who are gone: a live donor takes its rank back, else a spare does.

    Raises ValueError when there are fewer spares than vacant ranks.
    """
    gone = frozenset(gone)
    donors = {d: rank for d, rank in newest.donors.items() if d not in gone and d not in retired}
    waiting = list(spares)
    ranks = list(newest.ranks)
    for rank in ranks_of(gone, newest.ranks):
        source = next((donor for donor, held in donors.items() if held == rank), None)
        if source is not None:
            ranks[rank] = source
            del donors[source]
        elif waiting:
            ranks[rank] = waiting.pop(0)
        else:
            raise ValueError(f"no spare for rank {rank}")
    return Generation(number=newest.number + 1, ranks=tuple(ranks), donors=donors, store=store)


def planned_generation(newest: Generation, targets: Mapping[int, int], store: str) -> Generation:
    """`targets`: rank -> who takes it over; its player stays a member, as a donor, until the target is ready."""
    ranks = tuple(targets.get(rank, worker) for rank, worker in enumerate(newest.ranks))
    donors = {newest.ranks[rank]: rank for rank in sorted(targets)}
    return Generation(number=newest.number + 1, ranks=ranks, donors=donors, planned=True, store=store)


def generation_to_body(generation: Generation) -> dict[str, Any]:
    """What the ledger keeps of a generation, as JSON takes it."""
    return {
        "number": generation.number,
        "ranks": list(generation.ranks),
        "donors": {str(worker): rank for worker, rank in generation.donors.items()},
        "planned": generation.planned,
        "fresh": generation.fresh,
        "store": generation.store,
    }


def generation_from_body(body: Mapping[str, Any]) -> Generation:
    """The generation that `generation_to_body` wrote."""
    return Generation(
        number=int(body["number"]),
        ranks=tuple(int(worker) for worker in body["ranks"]),
        donors={int(worker): int(rank) for worker, rank in body["donors"].items()},
        planned=bool(body["planned"]),
        fresh=bool(body["fresh"]),
        store=str(body["store"]),
    )
