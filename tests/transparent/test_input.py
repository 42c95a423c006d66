"""Ranks and their replacements read the launcher's input, as under torchrun."""

import os
import time

import pytest

from tests.support.job import KEEPSTEP, Job
from tests.transparent.harness.job import SCRIPTS

HANG_TIMEOUT_S = 4


@pytest.mark.parametrize(("source", "options"), [("pipe", []), ("terminal", ["--preload", "torch._dynamo"])])
def test_breakpoints_work_before_and_after_a_replacement(tmp_path, source, options):
    reader, writer = os.pipe() if source == "pipe" else reversed(os.openpty())
    job = Job(tmp_path / "run", tmp_path / "console", 200)
    flags = f"--nproc-per-node 2 --spares 1 --drill-interval 0 --hang-timeout {HANG_TIMEOUT_S}".split()
    job.launch(
        [*KEEPSTEP, "run", *flags, *options, "--log-dir", str(job.run_dir), str(SCRIPTS / "debugged.py")],
        os.environ | {"KEEPSTEP_FAULTS": '["rank=1,step=6,at=block_end"]'},
        stdin=reader,
        cwd=tmp_path,
    )
    try:
        job.until(lambda: "(Pdb)" in job.output, "the first prompt")
        time.sleep(2 * HANG_TIMEOUT_S)
        os.write(writer, b"up\np f'step {step}.'\nc\n")
        job.until(lambda: job.output.count("waits for the launcher's input") == 2, "the replacement's prompt")
        os.write(writer, b"up\np f'step {step}.'\nc\n")
        assert job.exit_codes() == [0], job.output
    finally:
        job.process.terminate()
        job.exit_codes()
        os.close(reader)
        os.close(writer)
    assert "step 3." in job.output and "step 9." in job.output, job.output
    assert "collective activity" not in job.output
