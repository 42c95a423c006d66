"""`MemberTimes` selects the same slowest members as a full scan, in linear time."""

from __future__ import annotations

import random
from typing import Any

import pytest

from keepstep.core.state.incident import MemberTimes
from tests.support.work import work_done

COUNT = 4


def test_slowest_members_match_a_full_scan() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        times, each, now_s = MemberTimes(), dict[int, dict[str, Any]](), 0.0
        for _ in range(rng.randrange(12)):
            now_s += rng.choice((0.0, 0.1))
            workers = rng.sample(range(10), rng.randint(1, 5))
            match rng.choice(("voted", "received", "resumed")):
                case "voted":
                    took = {worker: rng.random() for worker in range(10)}
                    times.voted(workers, took, {}, now_s)
                    news = {n: {"connect_s": took[n], "vote_s": 0.0, "voted_s": now_s} for n in workers}
                case "received":
                    times.received(workers[0], {"transfer_s": now_s})
                    news = {workers[0]: {"transfer_s": now_s}}
                case _:
                    times.resumed({worker: worker + 100 for worker in workers}, now_s)
                    news = {worker: {"rank": worker + 100, "resumed_s": now_s} for worker in workers}
            for worker, report in news.items():
                each.setdefault(worker, {}).update(report)
        slowest = sorted(
            each, key=lambda n: ("transfer_s" in each[n], each[n].get("resumed_s", -1.0)), reverse=True
        )
        assert times.slowest(COUNT) == [{"worker": n, **each[n]} for n in slowest[:COUNT]], seed


@pytest.mark.slow
def test_selection_time_is_linear_for_simultaneous_resumes() -> None:
    def work(count: int) -> int:
        times = MemberTimes()
        for worker in range(count):
            times.resumed({worker: worker}, 1.0)
        return work_done(lambda: times.slowest(COUNT))

    assert work(4_000) < 20 * work(400)  # 10 times the members; quadratic cost would be 100 times
