"""Stragglers are detected in noisy step times, without false positives."""

from __future__ import annotations

import random
from collections.abc import Mapping

import pytest

from keepstep.core.detection.stragglers import STALE_S, Stragglers, summarize_window
from keepstep.core.events import ComputeTimed, SignalSeen
from keepstep.core.policy.engine import AffectedRanks, PolicyEngine
from keepstep.core.policy.rules import DEFAULT_RULES, Policy

WINDOW, STEP_S = 100, 0.1


class Fleet:
    """Four ranks per node, with 0.1 s steps, shared and per-rank noise, and occasional spikes."""

    def __init__(self, ranks: int, seed: int = 0, noise: float = 0.05) -> None:
        self.detector, self.random, self.noise = Stragglers(), random.Random(seed), noise
        self.ranks, self.steps, self.now_s = ranks, 0, 0.0

    def window(self, slow: Mapping[int, float]) -> dict[int, SignalSeen]:
        """Run 100 more steps and return each rank's signal. `slow` maps ranks to their relative slowdown."""
        self.steps, self.now_s = self.steps + WINDOW, self.now_s + WINDOW * STEP_S
        common = [STEP_S * self.random.lognormvariate(0, self.noise) for _ in range(WINDOW)]
        nodes: dict[str, list[ComputeTimed]] = {}
        for rank in range(self.ranks):
            nodes.setdefault(f"n{rank // 4}", []).append(self.timed(rank, common, 1 + slow.get(rank, 0.0)))
        signals = [
            signal for node in nodes for signal in self.detector.compare(node, nodes[node], self.now_s)
        ]
        return {4 * int(signal.node[1:]) + (signal.slot or 0): signal for signal in signals}

    def timed(self, rank: int, common: list[float], factor: float) -> ComputeTimed:
        times = [
            each
            * factor
            * self.random.lognormvariate(0, self.noise)
            * self.random.choices((1, 3), (99, 1))[0]
            for each in common
        ]
        median_s, scatter_s = summarize_window(times)
        return ComputeTimed(
            rank=rank,
            slot=rank % 4,
            steps=self.steps,
            window=WINDOW,
            compute_s=median_s,
            scatter_s=scatter_s,
        )


def flagged(fleet: Fleet, slow: Mapping[int, float], windows: int = 4) -> set[int]:
    """Return the ranks reported as slow after any of the windows."""
    return {
        rank
        for _ in range(windows)
        for rank, signal in fleet.window(slow).items()
        if signal.severity != "info"
    }


@pytest.mark.parametrize(
    ("ranks", "slow", "found"),
    [(2, 0.13, 1.0), (3, 0.13, 1.0), (7, 0.13, 1.0), (8, 0.05, 0.7), (8, 0.10, 1.0), (8, 0.15, 1.0)],
)
def test_only_the_slow_rank_is_reported(ranks: int, slow: float, found: float) -> None:
    signals = [flagged(Fleet(ranks, seed), {1: slow}) for seed in range(20)]
    assert set().union(*signals) == {1}
    assert sum(map(bool, signals)) >= found * len(signals)


@pytest.mark.parametrize(
    ("ranks", "own_s", "severity"),
    [(2, 0.334, "info"), (4, 0.334, "info"), (7, 0.334, "info"), (8, 0.334, "warn"), (2, 0.345, "warn")],
)
def test_small_lag_is_reported_only_among_enough_ranks(ranks: int, own_s: float, severity: str) -> None:
    detector = Stragglers()
    for steps in (100, 200, 300):
        timed = [one(rank, own_s if rank == 1 else 0.308, steps) for rank in range(ranks)]
        signal = detector.compare("n0", timed, float(steps))[1]
    assert signal.severity == severity and signal.value == round(own_s / 0.308, 3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "noise", "seeds"), [(2, 0.05, 100), (3, 0.2, 100), (8, 0.05, 100), (40, 0.1, 10)]
)
def test_noise_causes_no_false_positives(ranks: int, noise: float, seeds: int) -> None:
    assert not any(flagged(Fleet(ranks, seed, noise), {}) for seed in range(seeds))


def flagged_with_costly_steps(is_costly, window, seed, slowdown=0.0):
    """Return the slow ranks of three, whose steps take 0.1 or 0.3 s, and whose windows end at different steps."""
    detector, choice, found = Stragglers(), random.Random(seed), set()
    for number in range(1, 11):
        for rank in range(3):
            end = number * (window + 8) + choice.randrange(8)
            factor = 1 + slowdown * (rank == 1)
            times = [
                (0.3 if is_costly(step, choice) else 0.1) * factor * choice.lognormvariate(0, 0.02)
                for step in range(end - window, end)
            ]
            median_s, scatter_s = summarize_window(times)
            timed = ComputeTimed(
                rank=rank, slot=0, steps=end, window=window, compute_s=median_s, scatter_s=scatter_s
            )
            if any(sent.severity != "info" for sent in detector.compare(f"n{rank}", [timed], number)):
                found.add(rank)
    return found


@pytest.mark.parametrize("window", [21, 100])
@pytest.mark.parametrize(
    "is_costly",
    [lambda step, _: step % 2, lambda step, _: step % 6 < 3, lambda _, choice: choice.random() < 0.5],
    ids=["alternating", "in threes", "random"],
)
def test_a_mix_of_cheap_and_costly_steps_causes_no_false_positives(is_costly, window):
    assert not any(flagged_with_costly_steps(is_costly, window, seed) for seed in range(20))


def test_slow_rank_is_found_although_every_fourth_step_is_costly():
    assert flagged_with_costly_steps(lambda step, _: step % 4 == 0, 21, 0, slowdown=0.15) == {1}


def test_two_consecutive_slow_windows_are_required() -> None:
    fleet = Fleet(8)
    sent = [fleet.window({1: slow})[1] for slow in (0.0, 0.3, 0.0, 0.3, 0.3, 0.0)]
    assert [signal.severity for signal in sent] == ["info", "info", "info", "info", "warn", "info"]
    assert sent[4].value == pytest.approx(1.3, abs=0.05) and sent[4].detail.startswith("compute time 0.1")


def test_repeated_report_is_not_a_new_window_and_a_new_worker_resets_the_count() -> None:
    detector, (fast, slow) = Stragglers(), (one(0, 0.1), one(1, 0.2))
    for _ in range(5):
        assert {signal.severity for signal in detector.compare("n0", [fast, slow], 1.0)} == {"info"}
    assert [s.severity for s in detector.compare("n0", [one(0, 0.1, 200), one(1, 0.2, 200)], 2.0)] == [
        "info",
        "warn",
    ]
    assert [s.severity for s in detector.compare("n0", [one(0, 0.1, 300), one(1, 0.2, 50)], 3.0)] == [
        "info",
        "info",
    ]


def test_single_rank_is_not_compared_and_old_reports_expire() -> None:
    detector = Stragglers()
    assert detector.compare("n0", [one(0, 0.1)], 0.0) == []
    assert len(detector.compare("n1", [one(1, 0.1)], 1.0)) == 1
    assert detector.compare("n1", [one(1, 0.1, 200)], STALE_S + 0.5) == []


def test_tiny_absolute_difference_is_ignored() -> None:
    detector = Stragglers()
    for steps in (100, 200, 300):
        sent = detector.compare("n0", [one(0, 0.001, steps), one(1, 0.002, steps)], float(steps))
        assert {signal.severity for signal in sent} == {"info"}


def one(rank: int, compute_s: float, steps: int = 100) -> ComputeTimed:
    return ComputeTimed(rank=rank, slot=rank, steps=steps, window=100, compute_s=compute_s, scatter_s=0.0)


@pytest.mark.parametrize(
    ("rank", "first_s", "later_s", "actions"),
    [
        (0, (0.086, 0.054), (0.086, 0.054), ["alert"]),
        (0, (0.132, 0.100), (0.062, 0.030), ["alert"]),
        (0, (0.086, 0.054), (0.172, 0.108), ["alert"]),
        (0, (0.086, 0.054), (0.110, 0.054), ["alert", "migrate"]),
        (0, (0.054, 0.054), (0.062, 0.054), ["migrate"]),
        (1, (0.086, 0.054), (0.086, 0.054), ["migrate"]),
    ],
    ids=["extra work", "load falls", "load rises", "slows further", "slows later", "another rank"],
)
def test_rank_0_migrates_only_if_it_has_become_slower(
    rank: int, first_s: tuple[float, float], later_s: tuple[float, float], actions: list[str]
) -> None:
    detector = Stragglers()
    engine = PolicyEngine(Policy(rules=DEFAULT_RULES))
    done = []
    for window in range(1, 12):
        own_s, others_s = first_s if window < 6 else later_s
        now_s = 10.0 * window
        timed = [
            ComputeTimed(
                rank=slot,
                slot=slot,
                steps=window * WINDOW,
                window=WINDOW,
                compute_s=own_s if slot == rank else others_s,
                scatter_s=0.002,
            )
            for slot in range(2)
        ]
        signal = detector.compare("a", timed, now_s)[rank]
        if decision := engine.judge(signal, AffectedRanks(ranks=(rank,), node_ranks=(0, 1)), now_s):
            engine.settle(decision, now_s)
            done.append(decision.did.value)
    assert done == actions


@pytest.mark.parametrize(
    ("rank", "times_s", "severity"),
    [
        (1, (1.0, 1.12), "warn"),
        (1, (1.0, 1.08), "info"),
        (1, (1.15, 1.15), "info"),
        (1, (0.01, 0.0115), "info"),
        (0, (1.0, 1.0), "info"),
    ],
    ids=["still slow", "faster again", "the other slows down", "steps get short", "rank 0"],
)
def test_warning_between_windows_needs_a_current_lag(rank, times_s, severity):
    detector = Stragglers()

    def report(steps, other_s, own_s):
        timed = [
            ComputeTimed(
                rank=number, slot=number, steps=steps, window=WINDOW, compute_s=time_s, scatter_s=0.0
            )
            for number, time_s in ((rank, own_s), (1 - rank, other_s))
        ]
        return detector.compare("n0", timed, steps / 10)[0]

    report(WINDOW, 1.0, 1.15)
    assert report(2 * WINDOW, 1.0, 1.15).severity == "warn"
    signal = report(2 * WINDOW + 10, *times_s)
    assert signal.severity == severity and "first steps" not in signal.detail
