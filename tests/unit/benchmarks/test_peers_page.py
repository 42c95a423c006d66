"""The comparison page reports every result, including missed targets and where other systems are better."""

from pathlib import Path

import pytest

from benchmarks import peers_page
from benchmarks.comparison.figures import Result, figures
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
        "steady_step_s": 0.1,
        "recoveries_s": list(recoveries_s),
        "hangs": [False, False, True][: len(recoveries_s)],
        "tokens_per_s": 1000.0,
        "peak_bytes": 1_000_000_000,
        "lines": 7,
        "losses": {f"{step}/{shard}": "0x1" for step in range(STEPS) for shard in range(3)},
        "progress": [(0.0, 0), (finish_s, STEPS)],
    }
    return Result(name=name, **fields | changed)  # type: ignore[arg-type]


RUNS = [
    *(run("plain", round=number) for number in (1, 2, 3)),
    *(run("keepstep", 10.0 + number, (0.1 * number, 0.6, 1.6), round=number) for number in (1, 2, 3)),
    run("torchrun", 60.0, (5.1, 5.1, 40.1)),
    run("torchrun", failure="exited early", round=2),
    run("torchft", failure="not done after 90 s"),
]


def cells(table: str, name: str) -> list[str]:
    _, rows = peers_page.tables(RUNS)[table]
    return next(list(row[1:]) for row in rows if row[0] == run(name).title)


def test_cells_are_the_median_and_range_of_the_finished_runs() -> None:
    assert cells("run time", "keepstep")[1:4] == [
        "12.0 (11.0 to 13.0)",
        "1.20 (1.10 to 1.30)",
        "1.05 (0.95 to 1.15)",
    ]
    assert cells("recovery", "keepstep")[:3] == ["0.20 (0.10 to 0.30)", "0.60", "1.60"]
    assert cells("run time", "torchrun")[:4] == ["1 of 2", "60.0", "6.00", "2.00"]
    assert cells("lost time", "torchrun") == ["50.0", "10.0", "40.0", "80%"]
    assert cells("run time", "torchft")[:2] == ["0 of 1", ""]


def test_page_is_written_despite_failed_and_missing_runs(tmp_path: Path) -> None:
    peers_page.write(RUNS, {"nvrx": "not installed"}, PLAN, tmp_path)
    assert (tmp_path / "comparison.png").stat().st_size > 1000
    written = (tmp_path / "comparison.md").read_text()
    for fact in ("round 2: exited early", "1 of 3 rounds", "3 of 3 rounds: not installed", "8.5 ×"):
        assert fact in written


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


def test_page_of_the_long_steps_has_its_own_systems_and_timeouts(tmp_path: Path) -> None:
    runs = [run("plain"), run("keepstep-transparent", 13.0, (3.0,) * 3), run("torchft", 12.0, (4.0,) * 3)]
    peers_page.write_long_steps(runs, {"nvrx": "not installed"}, PLAN, tmp_path)
    written = (tmp_path / peers_page.LONG_PAGE.name).read_text()
    for fact in ("3 s for collectives", "not installed", "Finishes sooner (Keepstep: 1.30 × plain)"):
        assert fact in written
    assert "torchrun" not in written


def test_lost_steps_are_added_up_over_the_rounds() -> None:
    found = figures([run("torchrun", 20.0, (5.0,) * 3, recomputed=count) for count in (0, 0, 4)])
    assert (found["torchrun_steps_lost"], found["torchrun_faults"]) == (4, 9)
