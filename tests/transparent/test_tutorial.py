"""The tutorial's commands for one machine print what it shows."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.support.tutorial import WAIT_S, TutorialShell, blocks, final_weights, first_missing_line


def test_killed_and_resumed_job_ends_with_the_weights_of_torchrun(tmp_path: Path) -> None:
    start, started = blocks("Train with a spare")
    show_status, status = blocks("Look at the status")
    kill, recovered, show_incident, incident = blocks("Kill a rank")
    stopped, resume, resumed = blocks("Stop and resume")
    shell = TutorialShell(tmp_path, os.environ)
    baseline = shell.train_without_keepstep()

    with shell.start(start) as job:
        job.wait_for_lines(started)
        shell.run(show_status, status)
        shell.run(kill)
        job.wait_for_lines(recovered)
        shell.run(show_incident, incident)
        job.press_ctrl_c()
        job.wait_for_lines(stopped)
        assert job.process.wait(WAIT_S) == 128 + signal.SIGINT

    assert final_weights(shell.run(resume, resumed)) == baseline


def test_comparison_ignores_only_what_varies_between_runs() -> None:
    shown = "step 138 took 4.1 s\nsteps lost 0"
    assert first_missing_line(shown, "step 7 took 12.25 s\nanother line\nsteps lost  0") is None
    assert first_missing_line(shown, "step 7 took 1.0 s\nsteps lost 1") == "steps lost 0"
    assert first_missing_line(shown, "steps lost 0\nstep 7 took 1.0 s") == "steps lost 0"
