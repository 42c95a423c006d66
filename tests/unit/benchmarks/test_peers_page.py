"""The comparison page reports every result, including missed targets and where other systems are better."""

from pathlib import Path

import pytest

from benchmarks import peers_page
from benchmarks.comparison.figures import Result
from benchmarks.comparison.systems import SYSTEMS

STEPS = 100
PLAN = {
    "steps": STEPS,
    "rounds": 3,
    "faults": ["SIGKILL to rank 1", "SIGABRT to rank 0"],
    "seed": 7,
    "peers": ["torchft-nightly==2026.10.26"],
    "versions": {
        "cores": "2",
        "processor": "Z80",
        "memory": "25 GB",
        "system": "Linux-6",
        "python": "3.11.7",
        "torch": "2.13.0",
        "keepstep": "0.1.0",
    },
}


def run(name: str, finish_s: float = 10.0, recoveries_s: tuple[float, ...] = (), **changed: object) -> Result:
    """Return a run of 100 steps."""
    fields: dict[str, object] = {
        "title": next(system.title for system in SYSTEMS if system.name == name),
        "commit": "abc1234",
        "finish_s": finish_s,
        "step_s": 0.1,
        "recoveries_s": list(recoveries_s),
        "hangs": [False, False, True][: len(recoveries_s)],
        "tokens_per_s": 1000.0,
        "peak_bytes": 1_000_000_000,
        "lines": 7,
        "losses": {f"{step}/{shard}": "0x1" for step in range(STEPS) for shard in range(3)},
        "progress": [(0.0, 0), (finish_s, STEPS)],
    }
    return Result(name=name, **fields | changed)  # type: ignore[arg-type]


def test_page_has_ranges_kills_and_hangs_failures_and_the_method(tmp_path: Path) -> None:
    runs = [run("plain", round=number) for number in (1, 2, 3)]
    runs += [run("keepstep", 10.0 + n, (0.1 * n, 0.6, 1.6), round=n) for n in (1, 2, 3)]
    runs += [run("torchrun", 60.0, (5.1, 5.1, 40.1)), run("torchrun", failure="exited early", round=2)]
    runs += [run("torchft", failure="not done after 90 s")]
    peers_page.write(runs, {"nvrx": "not installed"}, PLAN, tmp_path)
    assert (tmp_path / "comparison.png").stat().st_size > 1000
    written = (tmp_path / "comparison.md").read_text()
    for expected in (
        "| Keepstep, model-aware | 3 of 3 | 12.0 (11.0 to 13.0) | 1.20 (1.10 to 1.30) | 1.05 (0.95 to 1.15) |",
        "| system | kill 1 s | kill 2 s | hang s | hang timeout |",
        "| Keepstep, model-aware | 0.20 (0.10 to 0.30) | 0.60 | 1.60 | 0.5 s for a stopped process (default) |",
        "| torchrun with checkpoints | 1 of 2 | 60.0 | 6.00 | 2.00 |",
        "| torchrun with checkpoints | 50.0 | 10.0 | 40.0 | 80% |",
        "| torchft with a spare | 0 of 1 |  |",
        "- **Failed:** torchrun with checkpoints, round 2: exited early.",
        "- **Not run:** torchrun with checkpoints, 1 of 3 rounds: the benchmark was interrupted.",
        "- **Not run:** NVRx in-process restart, 3 of 3 rounds: not installed.",
        "- **Missed:** Keepstep recovers at least 20 × faster than torchrun: 8.5 × for the median fault.",
        "- **No figure:** Keepstep recovers at least 4 × faster than torchft.",
        "Measured at commit `abc1234`. All processes shared 2 cores (Z80) and 25 GB of memory",
        "Python 3.11.7, torch 2.13.0, Keepstep 0.1.0, torchft-nightly==2026.10.26",
        "7 for fault timing",
        "`python benchmarks/peers.py`",
    ):
        assert expected in written


def test_each_mode_is_compared_with_the_other_systems_by_itself() -> None:
    fewer = {f"{step}/{shard}": "0x1" for step in range(STEPS) for shard in range(2)}
    runs = [
        run("plain"),
        run("keepstep", 10.9, (0.5, 0.5, 0.1)),
        run("keepstep-transparent", 10.9, (3.0, 3.0, 0.1), lines=0),
        run("torchft-shrinking", 10.91, (1.0, 1.0, 0.1), losses=fewer),
        run("torchrun", 10.89, (9.0, 9.0, 0.1), lines=3),
    ]
    assert peers_page.better_than_ours(runs, "keepstep") == [
        "- Needs fewer changed lines (Keepstep: 7): torchrun with checkpoints, 3."
    ]
    assert peers_page.better_than_ours(runs, "keepstep-transparent") == [
        "- Recovers sooner from a kill (Keepstep: 3.00 s): torchft without a spare, 1.00 s (on 67% of the data)."
    ]


@pytest.mark.parametrize(("finish_s", "torchft_s", "status"), [(11.0, 2.0, "Met"), (11.1, 1.9, "Missed")])
def test_each_target_is_reported_as_met_or_missed(finish_s: float, torchft_s: float, status: str) -> None:
    runs = [run("plain"), run("keepstep", finish_s, (0.5,) * 3), run("torchft", 15.0, (torchft_s,) * 3)]
    assert [line.split("**")[1] for line in peers_page.targets(runs)] == [f"{status}:"] * 2 + ["No figure:"]
