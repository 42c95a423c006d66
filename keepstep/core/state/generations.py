"""Pure functions that derive one generation from another.

Fencing is implicit: a worker that has left the membership never rejoins it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from keepstep.core.checkpoints.types import StoredCheckpoint
from keepstep.core.ranks import ranks_of
from keepstep.core.types import Generation, OwnSavesSince


def fresh_generation(
    generations: Sequence[Generation],
    workers: Sequence[int],
    checkpoint: StoredCheckpoint | None = None,
    own_saves_since: OwnSavesSince | None = None,
) -> Generation:
    """Return a generation in which `workers`, in rank order, start from the top of the script."""
    return Generation(
        number=len(generations),
        ranks=tuple(workers),
        fresh=True,
        checkpoint=checkpoint.name if checkpoint else "",
        start_step=checkpoint.step if checkpoint else 0,
        own_saves_since=own_saves_since,
    )


def vacant_ranks(newest: Generation, gone: Collection[int], retired: Collection[int] = ()) -> tuple[int, ...]:
    """Return the ranks whose worker is gone and that no live donor can take back."""
    back = {rank for donor, rank in newest.donors.items() if donor not in gone and donor not in retired}
    return tuple(rank for rank in ranks_of(gone, newest.ranks) if rank not in back)


def replacement_generation(
    newest: Generation,
    gone: Collection[int],
    spares: Sequence[int],
    retired: Collection[int] = (),
) -> Generation:
    """Return the next generation, with each lost worker replaced by its rank's live donor or else by a spare."""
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
    return Generation(
        number=newest.number + 1, ranks=tuple(ranks), donors=donors, start_step=newest.start_step
    )


def planned_generation(newest: Generation, targets: Mapping[int, int]) -> Generation:
    """Return a migration's generation. `targets` maps ranks to new workers, and the old ones become donors."""
    ranks = tuple(targets.get(rank, worker) for rank, worker in enumerate(newest.ranks))
    donors = {newest.ranks[rank]: rank for rank in sorted(targets)}
    return Generation(
        number=newest.number + 1,
        ranks=ranks,
        donors=donors,
        planned=True,
        start_step=newest.start_step,
    )


def generation_to_body(generation: Generation) -> dict[str, Any]:
    """Return the JSON form of a generation for the ledger."""
    return {
        "number": generation.number,
        "ranks": list(generation.ranks),
        "donors": {str(worker): rank for worker, rank in generation.donors.items()},
        "planned": generation.planned,
        "fresh": generation.fresh,
        "store": generation.store,
        **({"checkpoint": generation.checkpoint} if generation.checkpoint else {}),
        **({"start_step": generation.start_step} if generation.start_step else {}),
        **({"own_saves_since": generation.own_saves_since} if generation.own_saves_since else {}),
    }


def generation_from_body(body: Mapping[str, Any]) -> Generation:
    """Invert `generation_to_body`."""
    return Generation(
        number=int(body["number"]),
        ranks=tuple(int(worker) for worker in body["ranks"]),
        donors={int(worker): int(rank) for worker, rank in body["donors"].items()},
        planned=bool(body["planned"]),
        fresh=bool(body["fresh"]),
        store=str(body["store"]),
        checkpoint=str(body.get("checkpoint", "")),
        start_step=int(body.get("start_step", 0)),
        own_saves_since=body.get("own_saves_since"),
    )
