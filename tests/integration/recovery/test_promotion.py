"""A replacement for rank 0 continues its TensorBoard run without duplicate or missing steps."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from tests.integration.jobs import run_job
from tests.integration.paused_job import paused_job

EXAMPLE = str(Path(__file__).resolve().parents[3] / "examples" / "tensorboard_logging.py")
PAUSED_EXAMPLE = str(Path(__file__).parents[1] / "scripts" / "paused_tensorboard.py")
STEPS = 16

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]


def logged(folder: Path) -> list[tuple[int, float]]:
    """Return the (step, loss) events that TensorBoard reads, in order."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    board = EventAccumulator(str(folder), size_guidance={"scalars": 0})
    board.Reload()
    return [(event.step, event.value) for event in board.Scalars("loss")]


def test_replacement_of_rank_0_continues_the_tensorboard_run(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    board = tmp_path / "board"
    # The first death is between a commit and its logging. The second is in a step that is retried.
    job = run_job(
        tmp_path / "run",
        [EXAMPLE, "--logdir", str(board), "--steps", str(STEPS), "--symmetric"],
        ranks=2,
        spares=2,
        faults=["rank=0,step=6,at=block_end", "rank=0,step=11,at=backward"],
    )
    assert job.status == 0, job.output + job.worker_log()
    assert [incident["rank"] for incident in job.ledger("incident_closed")] == [0, 0], job.output
    shown = logged(board)
    assert [step for step, _ in shown] == list(range(STEPS)), shown
    reported = job.reports.counted(0)
    assert [value for _, value in shown] == pytest.approx([reported[s].values["loss"] for s in range(STEPS)])
    writers = list(board.glob("events.*"))
    assert len(writers) == 3, f"expected one writer per worker of rank 0: {writers}"


def test_migrated_rank_0_continues_the_tensorboard_run(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    board, steps = tmp_path / "board", 90
    arguments = (PAUSED_EXAMPLE, "--logdir", str(board), "--steps", str(steps), "--symmetric")
    with paused_job(tmp_path, arguments, ranks=2, spares=1) as job:
        job.ready("hot")
        code, stdout = job.migrate(0)
        ended = job.finish()
    assert (code, ended.status) == (0, 0), stdout + ended.output + ended.worker_log()
    assert [incident["resolution"] for incident in ended.ledger("incident_closed")] == ["moved"]
    assert [generation["ranks"] for generation in ended.ledger("generation")] == [[0, 1], [2, 1]]
    shown = logged(board)
    assert [step for step, _ in shown] == list(range(steps)), shown
    reported = ended.reports.counted(0)
    assert [value for _, value in shown] == pytest.approx([reported[s].values["loss"] for s in range(steps)])
    assert len(list(board.glob("events.*"))) == 2, "the target must have its own event file"


def test_event_files_opened_within_a_second_stay_ordered(tmp_path: Path) -> None:
    pytest.importorskip("tensorboard")
    example = runpy.run_path(EXAMPLE)
    for first in (0, 3, 6):
        board = example["Board"](str(tmp_path))
        board.open(first)
        board.close()
    seconds = [path.name.split(".")[3] for path in tmp_path.iterdir()]
    assert len(set(seconds)) == 3, "readers would order files with equal timestamps by pid"
