"""`keepstep submit slurm` without a cluster: its options, its scripts and its errors."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from keepstep.cli.main import run
from keepstep.client.queues import slurm_queue
from keepstep.launcher.slurm.replacements import members_of
from keepstep.platforms.api import SchedulerError, Submission
from keepstep.platforms.slurm import jobs
from keepstep.platforms.slurm.batch_script import (
    WHOLE_JOB_VARIABLES,
    BatchOptions,
    batch_script,
    replacement_options,
)
from keepstep.platforms.slurm.container import SlurmContainer


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in a directory that has a script, and whose `bin` is the whole PATH."""
    (tmp_path / "train.py").touch()
    (tmp_path / "bin").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    return tmp_path


def fake(name: str, body: str) -> None:
    Path("bin", name).write_text(f"#!/bin/sh\n{body}\n")
    Path("bin", name).chmod(0o755)


def directives(capsys: pytest.CaptureFixture[str], *options: str) -> list[str]:
    assert run(["submit", "slurm", "--dry-run", *options, "train.py"]) == 0
    lines = capsys.readouterr().out.splitlines()
    return [line.removeprefix("#SBATCH ") for line in lines if line.startswith("#SBATCH ")]


def test_script_asks_for_whole_nodes_and_survives_their_failure(capsys: pytest.CaptureFixture[str]) -> None:
    found = directives(capsys, "--nodes", "4", "--spare-nodes", "1", "--account", "lab")
    assert {"--nodes=5", "--account=lab", "--exclusive", "--mem=0", "--no-kill", "--requeue"} <= {*found}
    assert "--signal=B:USR1@300" in found


def test_container_for_the_batch_script_is_passed_on_with_a_warning(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(["submit", "slurm", "--dry-run", "--sbatch=--container-image=a", "train.py"]) == 0
    output = capsys.readouterr()
    assert "#SBATCH --container-image=a" in output.out
    assert "use --container-image" in output.err


def test_own_memory_and_cpu_requests_replace_the_defaults(capsys: pytest.CaptureFixture[str]) -> None:
    assert {"--exclusive", "--mem=0"} & {*directives(capsys, "--sbatch=--mem-per-cpu=1G")} == {"--exclusive"}
    assert not {"--exclusive", "--mem=0"} & {*directives(capsys, "--sbatch=--cpus-per-task=8")}


@pytest.mark.parametrize(
    ("text", "limit", "before_s"),
    [("240", "4:00:00", 300), ("4h", "4:00:00", 300), ("4:00:00", "4:00:00", 300), ("1-2", "26:00:00", 300),
     ("1-0:30", "24:30:00", 300), ("7:30", "0:08:00", 120)],
)  # fmt: skip
def test_time_limit_takes_slurms_formats_and_units(
    capsys: pytest.CaptureFixture[str], text: str, limit: str, before_s: int
) -> None:
    assert {f"--time={limit}", f"--signal=B:USR1@{before_s}"} <= {*directives(capsys, "--time", text)}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--time", "soon"], "--time "),
        (["--time", "10", "--save-before", "9min"], "would stop as soon as it starts"),
        (["--save-before", "0"], "must be above 0"),
        (["--save-before", "20h"], "at most 65535 s"),
        (["--sbatch=-N3"], "one long option"),
        (["--sbatch=--mem 4G"], "one long option"),
        (["--partition", "a\n#SBATCH --uid=0"], "on one line"),
        (["--sbatch=--nodes=3"], "use --nodes"),
        (["--sbatch=--sig=TERM"], "use --save-before"),
        (["--sbatch=--output=missing/out"], "not a writable directory: choose another with --sbatch"),
        (["--log-dir", "train.py/run"], "not a writable directory: choose another with --log-dir"),
        (["--no-requeue", "--checkpoint-every", "5min"], "--checkpoint-dir is missing"),
        (["--virtual-local-rank"], "use srun keepstep run"),
        (["--gres=gpu:4", "--gpus-per-node=8"], "give only one"),
        (["--container-mounts=/data"], "--container-image is missing"),
        (["--container-image=missing.sif"], "does not exist"),
        (["--container-image=a", "--container-runtime=docker"], "pyxis or apptainer"),
        (["--container-image=a", "--container-mounts=/data:ro"], "takes SOURCE"),
        (["--container-image=a", "--container-mounts=/big:/c", "--checkpoint-dir=/c/x"], "use /big/x"),
        (["--container-image=a", "--checkpoint-dir=/a,b"], "cannot mount /a,b"),
        (["--container-image=a", "--slurm-borrow=low"], "use --spare-nodes"),
        (["--in-allocation"], "submit the script with sbatch"),
    ],
)
def test_bad_option_is_rejected_before_slurm_is_called(
    capsys: pytest.CaptureFixture[str], options: list[str], message: str
) -> None:
    assert run(["submit", "slurm", *options, "train.py"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("sbatch", "message"),
    [
        (None, "sbatch was not found"),
        ("echo 'sbatch: error: Access/permission denied' >&2; exit 1", "permission denied"),
        ("[ $1 = --test-only ] || { echo 'Socket timed out' >&2; exit 1; }", "may have been queued"),
        ("echo welcome", "instead of a job id"),
    ],
)
def test_failed_submission_gives_one_error_and_leaves_no_file(
    capsys: pytest.CaptureFixture[str], folder: Path, sbatch: str | None, message: str
) -> None:
    if sbatch is not None:
        fake("sbatch", sbatch)
    assert run(["submit", "slurm", "train.py"]) == 1
    [line] = capsys.readouterr().err.splitlines()
    assert message in line
    assert {path.name for path in folder.iterdir()} == {"bin", "train.py"}


def test_submitted_script_is_kept_and_holds_no_token(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KEEPSTEP_JOB_TOKEN", "a-token-for-this-test-only")
    fake("sbatch", "echo 'note from the site'; echo '812;cluster'")
    assert run(["submit", "slurm", "--name", "demo", "train.py"]) == 0
    assert capsys.readouterr().out.startswith("Submitted batch job 812\n")
    script = Path("keepstep-runs/demo-812/slurm/812.sbatch").read_text()
    assert script.startswith("#!/bin/bash\n") and "a-token" not in script


def fake_queue(reasons: list[str], partitions: str = "short") -> None:
    """Queue job 812, whose reason changes with each query until the last."""
    fake("sbatch", "echo 812")
    fake("scancel", ": >cancelled")
    lines = [f'case "$*" in *%P) echo {partitions}; exit;; esac']
    for number, reason in enumerate(reasons[:-1]):
        lines.append(f"[ -e {number} ] || {{ : >{number}; echo 'PENDING|{reason}|0||0|N/A'; exit; }}")
    fake("squeue", "\n".join([*lines, f"echo 'PENDING|{reasons[-1]}|0||0|N/A'"]))


def test_job_is_withdrawn_for_a_reason_that_comes_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "REASON_POLL_S", 0)
    fake_queue(["None", "None", "PartitionTimeLimit"])
    with pytest.raises(SchedulerError, match="PartitionTimeLimit"):
        jobs.submit_if_schedulable("", [])
    assert Path("cancelled").exists()


@pytest.mark.parametrize(
    ("reason", "partitions"), [("None", "short"), ("Priority", "short"), ("PartitionTimeLimit", "short,long")]
)
def test_job_that_may_start_stays_queued(
    monkeypatch: pytest.MonkeyPatch, reason: str, partitions: str
) -> None:
    monkeypatch.setattr(jobs, "REASON_TIMEOUT_S", 0)
    fake_queue([reason], partitions)
    assert jobs.submit_if_schedulable("", []) == "812"
    assert not Path("cancelled").exists()


def options_of_replacement(*further: str) -> list[str]:
    submission = Submission(
        name="demo", named=True, nodes=4, spare_nodes=1, ranks_per_node=8, gpus_per_node=8, flags=(),
        script="train.py", args=(), dry_run=False,
    )  # fmt: skip
    return replacement_options(
        submission, BatchOptions(sbatch=further), name="s", avoid=["n2"], log_dir="/1%"
    )


@pytest.mark.parametrize(
    ("option", "inherited"),
    [
        ("--segment=16", set()),
        ("--seg=16", set()),
        ("--spread-segments", set()),
        ("--depend=singleton", set()),
        ("--constraint=h100*4&ib", {"--constraint=h100&ib"}),
        ("--constraint=ib&[(a&b)*2&c*14]", {"--constraint=ib&[(a&b)|c]"}),
        ("--comment=a*2", {"--comment=a*2"}),
    ],
)
def test_replacement_inherits_nothing_that_needs_several_nodes(option: str, inherited: set[str]) -> None:
    assert {*options_of_replacement(option)} - {*options_of_replacement()} == inherited


def test_only_a_replacement_loses_the_variables_of_the_whole_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SBATCH_SEGMENT_SIZE", "16")
    fake("sbatch", "echo ${SBATCH_SEGMENT_SIZE:-1}")
    assert jobs.submit("", []) == "16"
    assert jobs.submit("", [], unset_variables=WHOLE_JOB_VARIABLES) == "1"


def test_replacement_gets_the_same_kind_of_node_but_not_the_jobs_conditions() -> None:
    further = ("--constraint=h100", "--nodelist=n[1-5]", "--dependency=singleton", "--exclude=n9")
    found = options_of_replacement(*further)
    assert {"--nodes=1", "--gpus-per-node=8", "--constraint=h100", "--exclude=n9,n2"} <= {*found}
    assert "--output=/1%%/spare-%j.out" in found
    assert not {*further[1:]} & {*found}


@pytest.mark.parametrize(
    ("line", "lost"),
    [
        ("RUNNING|None|0|n[1-3]|0|N/A", False),
        ("RUNNING|None|0|n[2-3]|0|N/A", True),
        ("COMPLETING|JobLaunchFailure|0|n[2-3]|9|N/A", True),
        ("COMPLETING|None|0|n[2-3]|9|N/A", False),  # cancelled, and killed after KillWait
        ("COMPLETING|NonZeroExitCode|0|n3|256|N/A", False),
        ("CANCELLED|None|0|n[2-3]|15|N/A", False),
    ],
)
def test_lost_batch_host_is_told_from_other_endings(line: str, lost: bool) -> None:
    fake("squeue", f"echo '{line}'")
    record = jobs.describe("812")
    assert record is not None and record.has_lost("n1") == lost


@pytest.mark.parametrize(
    ("state", "restarts", "expected"),
    [
        ("EXPEDITING", 1, "requeued"),
        ("SPECIAL_EXIT", 1, "requeued"),
        ("A_LATER_STATE", 0, "active"),
        ("CANCELLED", 1, "ended"),
        ("OUT_OF_MEMORY", 0, "ended"),
    ],
)
def test_only_a_final_state_counts_as_the_end(state: str, restarts: int, expected: str) -> None:
    fake("squeue", f"echo '{state}|None|{restarts}||0|N/A'")
    queue = slurm_queue("812", 0)
    assert queue is not None and queue.state == expected


def test_drained_nodes_and_quarantined_slots_are_not_usable() -> None:
    nodes = [{"node": name, "state": "connected", "slots": 2, "ranks": []} for name in "abc"]
    members = members_of({"nodes": nodes, "draining": {"a": "fan"}, "kept_out": [{"node": "b", "slot": 1}]})
    assert [member.usable_slots for member in members.values()] == [0, 1, 2]
    members = members_of({"nodes": nodes, "draining": {}, "kept_out": [], "mirrors": {"needed_nodes": ["b"]}})
    assert [name for name, member in members.items() if member.serves_mirrors] == ["b"]


@pytest.mark.parametrize(
    ("option", "ranks"),
    [("--gpus-per-node=h100:8", 8), ("--sbatch=--gres=gpu:h100:8", 8), ("--gres=nic:4,gpu:2,gpu:1g.5gb", 3),
     ("--gres=gpu:3090:4", 4), ("--gres=gpu", 1), ("--gres=gpumem:40", 1)],
)  # fmt: skip
def test_each_requested_gpu_gets_a_rank(capsys: pytest.CaptureFixture[str], option: str, ranks: int) -> None:
    assert [line for line in directives(capsys, option) if "gpu" in line] == [
        option.removeprefix("--sbatch=")
    ]
    run(["submit", "slurm", "--dry-run", option, "train.py"])
    assert f"--nproc-per-node={ranks} " in capsys.readouterr().out


def test_failed_setup_line_ends_the_script() -> None:
    script = batch_script((), ".", ["echo 'first' # note", "(exit 7)"], [["/bin/echo", "job"]])
    done = subprocess.run(["/bin/bash", "-c", script], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (7, "first\n")


def test_container_gets_the_jobs_directories_writable_and_through_links(folder: Path) -> None:
    (folder / "runs").symlink_to("/big/runs")
    container = SlurmContainer(runtime="pyxis", image="a", mounts=["/sets:/sets:ro"])
    found = container.sharing([folder, Path("logs"), Path("runs/1"), Path("/sets/saves")]).mounts
    assert {*found} == {
        "/sets:/sets:ro",
        *(f"{path}:{path}" for path in (folder, "/big/runs/1", "/sets/saves")),
    }


def test_pyxis_runs_a_step_on_this_node_with_the_jobs_variables() -> None:
    container = SlurmContainer(runtime="pyxis", image="a#b:1", mounts=["/a:/a", "/b:/b:ro"])
    command = container.command("/a", {"SLURMD_NODENAME": "n2", "SLURM_NNODES": "4"})
    assert {"--overlap", "--nodelist=n2", "--container-image=a#b:1", "--container-mounts=/a:/a,/b:/b:ro"} <= {
        *command
    }
    assert "srun" in command and "-uLOCAL_RANK" in command and command[-2:] == ["SLURM_NNODES=4", "keepstep"]
