"""The size of the reports that the ranks send in a recovery."""

from __future__ import annotations

import json

from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.agreement import expand_groups, shorten_groups
from tests.support.local_store import LocalStore


def test_unevenly_spaced_group_is_listed_by_one_rank():
    ranks = [rank for rank in range(256) if rank % 8]
    key = f"{channels.ranks_text(ranks)}#0"
    names = [f"{key}/cuda", channels.message_channel(key, 1, 2, 0), "0:256:1#0/cpu"]
    reports = [{"channels": dict.fromkeys(names, rank), "batched": [key]} for rank in ranks]
    store = LocalStore().client()
    sent = json.dumps([shorten_groups(store, report) for report in reports])
    assert sent.count(key) == 1
    assert expand_groups(json.loads(sent)) == reports
