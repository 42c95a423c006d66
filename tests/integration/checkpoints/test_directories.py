"""Real jobs with a checkpoint directory on a mounted bucket, and with a script whose name changes."""

import errno
import shutil
import signal
import sys

import pytest

from keepstep.ledger.incidents import resumed_inexactly
from tests.integration.checkpointed_jobs import MODES, CheckpointedJob
from tests.integration.checkpoints.test_stop_and_resume import assert_resumed, assert_saved_last_step, metrics
from tests.integration.jobs import environment, keepstep
from tests.support.job import KEEPSTEP

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]
SLOW_SCRIPT = MODES["transparent"].read_text().replace("sleep(0.1)", "sleep(0.6)")


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    with CheckpointedJob(tmp_path_factory.mktemp("baseline"), "transparent", "ddp") as job:
        job.start("--no-transparent")
        return job.finish()


class MountedJob(CheckpointedJob):
    """Each node sees the checkpoint directory through one of the `clients`."""

    clients = ()

    def _spawn(self, *words):
        prefix = self.clients[len(self.launchers)].command_prefix(self.checkpoints.parent)
        self.launch([*prefix, *KEEPSTEP, *words], environment(), cwd=self.folder)


def stop(job):
    job.process.terminate()
    return assert_saved_last_step(job, "stop", [128 + signal.SIGTERM] * len(job.launchers))


@pytest.mark.root
@pytest.mark.parametrize("mode", MODES)
def test_job_resumes_from_a_bucket_whose_problem_it_has_reported(file_server, tmp_path, mode, baseline):
    bucket = {"hard_links": False, "private_until_close": True, "locks": False, "cache_s": 30}
    with MountedJob(tmp_path, mode, "ddp") as job:
        job.checkpoints = tmp_path / "bucket/saves"
        # The job must outlast the longest pause between two checks.
        job.script = (shutil.copy(MODES[mode], tmp_path), "ddp")
        (tmp_path / "stoppable.py").write_text(SLOW_SCRIPT)
        job.clients = [file_server.mount(name, **bucket) for name in "ab"]
        job.clients[1].fail(["rename"], errno.EPERM)
        job.start(nodes=2)
        line = "checkpoints cannot be relied on: on node1, renaming a file fails"
        job.until(lambda: f"warning: {line}" in job.output and job.status())
        assert line in keepstep("status", str(job.run_dir))
        assert 'keepstep_directory_problems{directory="checkpoint"} 1.0' in metrics(job)
        assert "has no file locks" in job.output
        job.clients[1].resume()
        job.until(lambda: job.status().get("directory_problems") == [], poll_s=0.5)
        job.train()
        step = stop(job)
        job.start(nodes=2)
        assert job.finish() == baseline
        assert_resumed(job, step)
        assert "relied on" not in job.output
    assert not list(file_server.root.glob("saves/.keepstep-*"))


def test_renamed_script_resumes_and_survives_a_kill(tmp_path, baseline):
    def generate(name, scratch):
        for earlier in tmp_path.glob("tmp*.py"):
            earlier.unlink()
        text = SLOW_SCRIPT.replace("\nimport torch\n", f"\nimport torch\nSCRATCH = {scratch!r}\n")
        (tmp_path / name).write_text(text)
        job.script = (str(tmp_path / name), "ddp")

    with CheckpointedJob(tmp_path, "transparent", "ddp") as job:
        generate("tmp1.py", "a")
        job.start()
        job.train()
        step = stop(job)
        generate("tmp2.py", "a")
        job.start("--spares", "1")
        job.train()
        assert_resumed(job, step)
        job.rank(1).kill()
        job.until(lambda: job.ledger("incident"))
        job.train()
        incident = job.until(job.status)["incident"]
        assert incident["resolution"] == "rebuilt" and not resumed_inexactly(incident), job.output
        step = stop(job)
        generate("tmp3.py", "b")
        job.start("--resume-with-changes")
        assert job.finish() == baseline
        assert_resumed(job, step)
        assert job.notes("changed")


GENERATING_LAUNCHER = """
import pathlib, subprocess, sys, tempfile

output = pathlib.Path(tempfile.mkdtemp(dir="."), "result")
with tempfile.TemporaryDirectory(dir=".") as folder:
    script = pathlib.Path(folder, "ranks.py").absolute()
    script.with_name("output").write_text(str(output))
    setup = f"OUTPUT = open('{script.with_name('output')}').read()"
    script.write_text("\\n".join([setup, open(sys.argv[1]).read(), "open(OUTPUT, 'w').close()"]))
    subprocess.run([sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", script, "ddp"], check=True)
assert output.exists()
"""


def test_same_command_resumes_a_generated_script_with_its_new_output_folder(tmp_path, baseline):
    (tmp_path / "launch.py").write_text(GENERATING_LAUNCHER)
    with CheckpointedJob(tmp_path, "transparent", "ddp") as job:
        job.script = (sys.executable, "launch.py", str(MODES["transparent"]))
        job.start()
        job.train()
        step = stop(job)
        job.start()
        assert job.finish() == baseline
        assert_resumed(job, step)
        assert "OUTPUT was" in job.output
