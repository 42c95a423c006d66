"""Ranks skip captures only while none of them is protected."""

from __future__ import annotations

from types import SimpleNamespace

import torch.distributed as dist

from keepstep.transparent.commit.snapshots import CaptureBackoff


def captures_of_rank_0(steps, is_failing):
    store = dist.HashStore()
    sessions = [SimpleNamespace(store=store, world_size=2, checks=SimpleNamespace()) for _ in range(2)]
    backoffs, captured = list(map(CaptureBackoff, sessions)), []
    for step in range(steps):
        for rank, session in enumerate(sessions):
            session.checks.failed_last = is_failing(rank, step)
        skips = [backoff.may_skip(step) for backoff in backoffs]
        captured += [step] * (not skips[0])
    return captured


def test_attempts_become_rarer_up_to_a_limit():
    captured = captures_of_rank_0(1100, lambda rank, step: True)
    assert captured[-9:] == [512, 513, 514, 768, 769, 770, 1024, 1025, 1026]


def test_rank_resumes_as_soon_as_another_passes():
    captured = captures_of_rank_0(120, lambda rank, step: rank == 0 or step < 100)
    assert 99 not in captured and set(range(101, 120)) <= set(captured)
