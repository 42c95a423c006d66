"""Encodes a generation as a delta against the previous one, since most ranks keep their worker.

The sender must track which generation each receiver has.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

from keepstep.core.actions import Announce
from keepstep.core.ranks import changed_ranks
from keepstep.core.types import Generation
from keepstep.errors import WireError
from keepstep.wire.messages import AnnounceChange

_Key = TypeVar("_Key", int, str)
_Value = TypeVar("_Value", int, str)


def change_between(old: Announce, new: Announce) -> AnnounceChange | None:
    """Return the delta from `old` to `new`, or None if a full announcement is needed, as after a full
    restart.
    """
    before, after = old.generation, new.generation
    if after.fresh or after.start_step != before.start_step or len(before.ranks) != len(after.ranks):
        return None
    if new.fresh_since != old.fresh_since:
        return None
    return AnnounceChange(
        base=before.number,
        number=after.number,
        ranks={rank: after.ranks[rank] for rank in changed_ranks(before.ranks, after.ranks)},
        donors=after.donors,
        planned=after.planned,
        store=after.store,
        reason=new.reason,
        ahead=new.ahead,
        peers=_different(old.peers, new.peers),
        peers_gone=tuple(old.peers.keys() - new.peers.keys()),
        keepers=_different(old.keepers, new.keepers),
        keepers_gone=tuple(old.keepers.keys() - new.keepers.keys()),
        second_keepers=_different(old.second_keepers, new.second_keepers),
        second_keepers_gone=tuple(old.second_keepers.keys() - new.second_keepers.keys()),
        mirrors=_different(old.mirrors, new.mirrors),
        mirrors_gone=tuple(old.mirrors.keys() - new.mirrors.keys()),
        mirrors_pending=new.mirrors_pending,
        workload=new.workload,
        hosts=_different(old.hosts, new.hosts),
        hosts_gone=tuple(old.hosts.keys() - new.hosts.keys()),
        former_mirrors=_different(old.former_mirrors, new.former_mirrors),
        former_mirrors_gone=tuple(old.former_mirrors.keys() - new.former_mirrors.keys()),
        mirror_owners=_different(old.mirror_owners, new.mirror_owners),
        mirror_owners_gone=tuple(old.mirror_owners.keys() - new.mirror_owners.keys()),
    )


def apply_change(old: Announce | None, change: AnnounceChange) -> Announce:
    """Apply a delta and return the full announcement. Raises WireError if it does not apply to `old`."""
    if old is None or old.generation.number != change.base:
        known = "none" if old is None else str(old.generation.number)
        raise WireError(
            f"a delta against generation {change.base} does not apply: the known generation is {known}"
        )
    ranks = list(old.generation.ranks)
    for rank, worker in change.ranks.items():
        if not 0 <= rank < len(ranks):
            raise WireError(f"a delta refers to rank {rank}, but there are {len(ranks)} ranks")
        ranks[rank] = worker
    generation = Generation(
        number=change.number,
        ranks=tuple(ranks),
        donors=change.donors,
        planned=change.planned,
        store=change.store,
        start_step=old.generation.start_step,
    )
    return Announce(
        generation=generation,
        reason=change.reason,
        peers=_merged(old.peers, change.peers, change.peers_gone),
        keepers=_merged(old.keepers, change.keepers, change.keepers_gone),
        ahead=change.ahead,
        second_keepers=_merged(old.second_keepers, change.second_keepers, change.second_keepers_gone),
        mirrors=_merged(old.mirrors, change.mirrors, change.mirrors_gone),
        mirrors_pending=change.mirrors_pending,
        fresh_since=old.fresh_since,
        workload=change.workload,
        hosts=_merged(old.hosts, change.hosts, change.hosts_gone),
        former_mirrors=_merged(old.former_mirrors, change.former_mirrors, change.former_mirrors_gone),
        mirror_owners=_merged(old.mirror_owners, change.mirror_owners, change.mirror_owners_gone),
    )


def _different(old: Mapping[_Key, _Value], new: Mapping[_Key, _Value]) -> dict[_Key, _Value]:
    if old is new:
        return {}
    return {key: value for key, value in new.items() if old.get(key) != value}


def _merged(
    old: Mapping[_Key, _Value], new: Mapping[_Key, _Value], gone: tuple[_Key, ...]
) -> dict[_Key, _Value]:
    merged = {**old, **new}
    for key in gone:
        merged.pop(key, None)
    return merged
