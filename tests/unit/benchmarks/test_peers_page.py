"""The page that a buyer reads says all that was measured: what a peer does better, and which target was missed."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).resolve().parents[3] / "benchmarks"))

import peers_page

from benchmarks.comparison.figures import Result, percentile

STEPS = 100
PLAN = {
    "steps": STEPS,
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
    """Ten seconds of a hundred steps; the plain runs beside it took as long, unless `changed` says otherwise."""
    fields: dict[str, object] = {
        "title": name.upper(),
        "finish_s": finish_s,
        "step_s": 0.09,
        "recoveries_s": list(recoveries_s),
        "tokens_per_s": 1000.0,
        "peak_bytes": 1_000_000_000,
        "lines": 7,
        "losses": {f"{step}/{shard}": "0x1" for step in range(STEPS) for shard in range(3)},
        "progress": [(0.0, 0), (finish_s, STEPS)],
        "beside": {} if name == "plain" else {"finish_s": 10.0, "step_s": 0.09, "tokens_per_s": 1000.0},
    }
    return Result(name=name, **fields | changed)  # type: ignore[arg-type]


def test_every_column_has_its_figure_and_the_page_says_how_it_was_measured(tmp_path: Path) -> None:
    ours = run("keepstep", 11.0, (0.5, 0.6, 1.6), recomputed=3, peak_bytes=1_200_000_000, others_share=0.04)
    ran = (
        run("plain"),
        ours,
        run("torchrun", 20.0, (5.0,), lines=3),
        run("torchft", failure="not done after 90 s"),
    )
    titles = {one.name: one.title for one in ran} | {"nvrx": "NVRx"}
    peers_page.write({one.name: one for one in ran}, titles, PLAN, tmp_path)
    assert (tmp_path / "comparison.png").stat().st_size > 1000
    written = (tmp_path / "comparison.md").read_text()
    lines = written.splitlines()
    heading = next(line for line in lines if line.startswith("| system"))
    cells = next(line for line in lines if line.startswith("| KEEPSTEP"))
    table = dict(zip(heading.split(" | ")[1:], cells.split(" | ")[1:], strict=True))
    assert table == {
        "finish s": "11.0",
        "÷ plain": "1.00",  # of the tokens; that of the time stands before it
        "goodput": "82%",
        "recovery p50 s": "0.60",
        "p95 s": "1.50",
        "recomputed": "3",
        "step ÷ plain": "1.00",
        "tokens/s": "1000",
        "identical": "yes",
        "memory MB": "1200",
        "lines": "7",
        "others |": "4% |",
    }
    assert "| KEEPSTEP | 11.0 | 1.10 |" in written
    assert "| TORCHFT | no result |" in written and "- TORCHFT: not done after 90 s." in written
    assert "- NVRx: not run yet." in written
    assert "- KEEPSTEP: 0.50 s, 0.60 s, 1.60 s" in written
    # Machine, versions, seeds, faults, command, and what was not measured.
    for said in (
        "2 cores (Z80) and 25 GB of memory",
        "Python 3.11.7, torch 2.13.0, Keepstep 0.1.0, torchft-nightly==2026.10.26",
        "moments of the faults 7",
        "2 faults at the same steps: SIGKILL to rank 1, SIGABRT to rank 0.",
        "`python benchmarks/peers.py`",
        "has no path for GPUs",
        "- **Missed:** Keepstep recovers at least 20 × faster than torchrun: 8.3 × (0.60 s and 5.00 s).",
        "- TORCHRUN needs less memory: 1000 MB; Keepstep at best 1200 MB.\n- TORCHRUN needs fewer changed lines: 3; Keepstep at best 7.\n\nBy design:",
    ):
        assert said in written


def test_a_peer_is_better_by_the_column_that_the_reader_is_told_to_use() -> None:
    """torchft took more seconds than Keepstep, in an hour when the plain job did, too."""
    ours = run("keepstep", 10.9, (0.5,), step_s=0.08)
    slow_hour = {"finish_s": 20.0, "step_s": 0.18, "tokens_per_s": 500.0}
    fewer = {f"{step}/{shard}": "0x1" for step in range(STEPS) for shard in range(2)}
    theirs = run("torchft-shrinking", 21.2, (0.6,), step_s=0.21, beside=slow_hour, losses=fewer)
    same = run("torchrun", 10.91, (0.501,), step_s=0.08)
    assert peers_page.better_than_ours([run("plain"), ours, theirs, same], run("plain")) == [
        "- TORCHFT-SHRINKING finishes sooner: 1.06 × the plain run, with 67% of the data; Keepstep at best 1.09 × the plain run.",
        "- TORCHFT-SHRINKING has the higher goodput (each at its own pace): 99%, with 67% of the data; Keepstep at best 73%.",
        "- TORCHFT-SHRINKING trains on more tokens per second: 2.00 × the plain run, with 67% of the data; Keepstep at best 1.00 × the plain run.",
    ]


@pytest.mark.parametrize(
    ("finish_s", "recovery_s", "torchft_s", "verdicts"),
    [(11.0, 0.5, 2.0, ["Met", "Met", "Met"]), (11.1, 0.5, 1.9, ["Missed", "Met", "Missed"])],
)
def test_each_target_is_said_to_be_met_or_missed(
    finish_s: float, recovery_s: float, torchft_s: float, verdicts: list[str]
) -> None:
    fewer = {f"{step}/0": "0x1" for step in range(STEPS)}
    ran = (
        run("plain"),
        run("keepstep", finish_s, (recovery_s,)),
        run("torchft", 15.0, (torchft_s,)),
        run("torchft-shrinking", 10.5, (1.0,), losses=fewer),
    )
    assert peers_page.targets({one.name: one for one in ran}) == [
        f"- **{verdicts[0]}:** Keepstep finishes within 1.10 × the undisturbed plain run: {finish_s / 10:.3f} ×.",
        f"- **{verdicts[1]}:** torchft needs more than that: 1.500 ×.",
        f"- **{verdicts[2]}:** Keepstep recovers at least 4 × faster than torchft: {torchft_s / recovery_s:.1f} × (0.50 s and {torchft_s:.2f} s).",
        "  - Not counted, since it trained on 33% of the data: TORCHFT-SHRINKING: 1.050 ×, and 2.0 × (1.00 s).",
        "- **No figure:** torchrun did not get through the whole job in this run.",
    ]


def test_a_percentile_lies_between_the_nearest_two() -> None:
    assert percentile([4.0, 1.0, 2.0, 3.0, 5.0], 0.95) == pytest.approx(4.8)
    assert percentile([3.0, 1.0], 0.5) == 2
    assert percentile([2.5], 0.95) == 2.5
