"""When snapshots may let go of a finished save's data."""

from __future__ import annotations

from unittest.mock import Mock

from keepstep.transparent.collectives.async_saves.saves import AsyncSaves


def test_save_is_kept_for_another_step_after_the_store_has_lost_its_keys():
    saves = AsyncSaves(Mock(), Mock(), Mock(), Mock())
    saves._finished = {"group": 1}
    saves._queues = {"group": Mock(released=0)}
    link = Mock(store=Mock(reconnects=1, check=lambda keys: False))
    saves.after_barrier(link)
    assert saves._releasable == (None, {})
    saves.after_barrier(link)
    assert saves._releasable == (link, {"group": 1})
