"""On-call diagnostics: the rank at fault, files from every node, and a rank's log across its workers."""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from keepstep.agent.diagnostics import host_dump
from tests.integration.jobs import run_job
from tests.integration.nodes import Cluster, cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SECRET = "sk-do-not-tell-4711"
# Rank 1 hangs once in its own function while rank 0 waits in a collective. The last steps wait for the file
# "go".
HUNG = """
import os, sys, time, pathlib, torch, keepstep
folder = pathlib.Path(sys.argv[1])
def forgotten_lock():
    time.sleep(600)
run = keepstep.init()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=52):
    with step.aside():
        while step.number == 49 and run.live and not (folder / "go").exists():
            time.sleep(0.1)
    with step:
        if step.number == 45 and run.rank == 1 and not (folder / "hung").exists():
            (folder / "hung").touch()
            print("about to hang, key", os.environ["MY_API_KEY"], flush=True)
            forgotten_lock()
        model(torch.ones(2, 4)).sum().backward(); optimizer.step(); optimizer.zero_grad()
    if run.live:
        print(f"rank {run.rank} did step {step.number}", flush=True)
"""


def keepstep(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", *arguments], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_no_secret(archive: Path, *secrets: str) -> dict[str, bytes]:
    """Assert that a bundle has only regular files with safe names and no secrets, and return its files."""
    files = {}
    with tarfile.open(archive) as tar:
        for entry in tar:
            assert entry.isreg() and not entry.name.startswith("/") and ".." not in entry.name
            content = tar.extractfile(entry)
            assert content is not None
            files[entry.name] = content.read()
    for name, data in files.items():
        for secret in secrets:
            assert secret.encode() not in data, f"{name} holds a secret"
    assert not any(secret.encode() in archive.read_bytes() for secret in secrets)
    return files


def test_hung_rank_is_identified_with_diagnostics_from_every_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MY_API_KEY", SECRET)
    (tools := tmp_path / "tools").mkdir()
    (tools / "nvidia-smi").write_text("#!/bin/sh\necho GPU Current Temp : 71 C\n")
    (tools / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    script = tmp_path / "hung.py"
    script.write_text(HUNG)
    kernel_line = latest_kernel_line()
    with cluster(
        tmp_path,
        [str(script), str(tmp_path)],
        ranks_per_node=1,
        spares=1,
        options=("--hang-timeout", "5"),
        agent_options=("--labels", "rack=r7"),
    ) as job:
        run = str(job.run.path)
        job.wait_until(lambda: (tmp_path / "hung").exists(), 90, "the hang")
        follower = subprocess.Popen(
            [sys.executable, "-m", "keepstep", "logs", "-f", "--rank", "1", "--run", run],
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            check_running_job(job, tmp_path, run, kernel_line)
            (tmp_path / "go").touch()
            assert job.wait_for_exit() == 0, job.last_output() + job.worker_logs()
            followed = follower.communicate(timeout=60)[0].splitlines()
        finally:
            follower.kill()
    assert follower.returncode == 0
    steps = [line.rpartition(" ")[2] for line in followed if "rank 1 did step" in line]
    assert steps[:49] == [str(number) for number in range(49)], followed  # each once, in order
    check_finished_job(job, tmp_path, run)


def latest_kernel_line() -> str | None:
    """Return the latest line of the kernel log, or None if the log is empty or unreadable.

    The timestamp is dropped, because it can differ by a second between two reads.
    """
    lines, _ = host_dump.kernel_lines()
    return lines[-1].split(" ", 2)[-1] if lines else None


def check_finished_job(job: Cluster, folder: Path, run: str) -> None:
    """Check that the controller's run directory is sufficient after the job has ended and its nodes are gone."""
    for node in job.nodes.values():
        shutil.rmtree(node.folder)
    archive, before = folder / "later.tar.gz", assert_no_secret(folder / "bundle.tar.gz", SECRET, job.token)
    stdout = keepstep("incidents", "bundle", "1", "--run", run, "--out", str(archive))
    assert "node0" in stdout and "node1" in stdout and "missing" not in stdout
    files = assert_no_secret(archive, SECRET, job.token)
    assert set(before) <= set(files)
    assert {name: data for name, data in files.items() if name.endswith(("stacks.txt", ".tail"))} == {
        name: data for name, data in before.items() if name.endswith(("stacks.txt", ".tail"))
    }
    done = subprocess.run(
        [sys.executable, "-m", "keepstep", "logs", "--run", run], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0 and SECRET not in done.stdout
    assert (
        "only the last lines of node0, node1, spare0 are available here: the full logs are in" in done.stderr
    )
    assert "missing" not in done.stderr and done.stderr.count("\n") == 1
    lines = done.stdout.splitlines()
    assert lines == sorted(lines, key=lambda line: line[:12])
    for rank, step in ((0, 51), (1, 44), (1, 51)):
        assert any(
            f"[rank {rank} |" in line and line.endswith(f"rank {rank} did step {step}") for line in lines
        )
    assert any("on spare0 runs rank 1 from generation 1" in line for line in lines)
    assert all(
        "rank 1 |" in line or "---" in line
        for line in keepstep("logs", "--rank", "1", "--run", run).splitlines()
    )


def check_running_job(job: Cluster, folder: Path, run: str, kernel_line: str | None) -> None:
    job.wait_until(lambda: job.ledger("incident_closed"), 150, "the incident's end", poll_s=0.2)
    found = [note for note in job.ledger("note") if note["about"] == "evidence"]
    job.wait_until(
        lambda: found or any(note["about"] == "evidence" for note in job.ledger("note")),
        20,
        "the diagnostics",
    )
    waiting, hung = job.ledger("generation")[0][
        "ranks"
    ]  # workers are numbered in the order their nodes joined
    # The incident names the missing rank, its location, and the collective in which the other rank waited.
    shown = keepstep("incidents", "show", "1", "--run", run)
    blame = next(line for line in shown.splitlines() if line.startswith("  blame"))
    assert "rank 1 had not entered all_reduce #" in blame and "of group 0-1, in which rank 0 waited" in blame
    assert "its main thread was in hung.py:" in blame and "in forgotten_lock" in blame
    assert f"rank 0    worker {waiting}    on node0: step 45" in shown and "waited" in shown, shown
    for node in ("node0", "node1"):  # and the directory with each node's diagnostics
        assert f"{node}: evidence/incident-1/{node}/" in shown, shown

    # The bundle starts with the summary, has every node's files and contains no secrets.
    archive = folder / "bundle.tar.gz"
    stdout = keepstep("incidents", "bundle", "1", "--run", run, "--out", str(archive))
    assert "node0" in stdout and "node1" in stdout and "missing" not in stdout
    files = assert_no_secret(archive, SECRET, job.token)
    assert (
        next(iter(files)) == "incident-1/README.txt"
        and b"in forgotten_lock" in files["incident-1/README.txt"]
    )
    waited = files[f"incident-1/node0/worker-{waiting}/stacks.txt"].decode()
    assert "hung.py" in waited and "forgotten_lock" not in waited
    hung_stacks = next(
        name
        for name in files
        if name.startswith(f"incident-1/node1/worker-{hung}-") and name.endswith("stacks.txt")
    )
    assert b"forgotten_lock" in files[hung_stacks]
    assert b"71 C" in files[hung_stacks.replace("stacks", "devices")]
    groups = json.loads(files[f"incident-1/node0/worker-{waiting}/collectives.json"])
    assert groups[0]["group"] == "0-1" and groups[0]["calls"][-1]["state"] != "ended"
    assert {"incident-1/node1/node.json", "incident-1/node1/host.json", "incident-1/node1/kernel.txt"} <= set(
        files
    )
    own = json.loads(
        files[hung_stacks.replace("stacks.txt", "collectives.json")]
    )  # taken before it was killed
    assert own[0]["group"] == "0-1" and own[0]["calls"][-1]["sequence"] < groups[0]["calls"][-1]["sequence"]
    counted = json.loads(files[f"incident-1/node0/worker-{waiting}/counters.json"])
    assert (counted["rank"], counted["step"], counted["generation"]) == (0, 45, 0) and counted[
        "waited_s"
    ] > 0.3
    assert b"rank 0 did step 44" in files[f"incident-1/node0/worker-{waiting}/stdout.tail"]
    if kernel_line is not None:
        assert kernel_line in files["incident-1/node1/kernel.txt"].decode()
    assert b"71 C" in files["incident-1/node1/devices.txt"]
    assert b"about to hang, key ***" in files[f"incident-1/node1/worker-{hung}/stdout.tail"]

    # Rank 1's log has node1's worker, a separator line, and then the replacement.
    lines = keepstep("logs", "--rank", "1", "--run", run).splitlines()
    before = next(n for n, line in enumerate(lines) if "rank 1 did step 44" in line)
    change = next(n for n, line in enumerate(lines) if "on spare0 runs rank 1 from generation 1" in line)
    after = next(n for n, line in enumerate(lines) if "rank 1 did step 45" in line)
    assert before < change < after and "gen 0" in lines[before] and "gen 1" in lines[after]
    assert not any("rank 0 did" in line for line in lines)
    node0 = ("logs", "--node", "node0", "--run", run)
    job.wait_until(lambda: "rank 0 did step 48" in keepstep(*node0), 60, "step 48", poll_s=0.2)
    assert "rank 1 did" not in keepstep(*node0)
    status = json.loads(keepstep("status", "--json", "--run", run))
    assert sorted(node["node"] for node in status["nodes"]) == ["node0", "node1", "spare0"]
    assert {node["labels"]["rack"] for node in status["nodes"]} == {"r7"}
    assert status["incident"]["blame"]["ranks"] == [1]


def test_stopped_and_crashed_ranks_are_identified_with_survivor_diagnostics(tmp_path: Path) -> None:
    arguments = ["--parallel", "ddp", "--until", "24", "--symmetric"]
    faults = ["rank=1,step=7,at=backward,kind=stop", "rank=2,step=14,at=backward"]
    job = run_job(tmp_path / "run", arguments, ranks=3, spares=2, faults=faults)
    assert job.status == 0, job.output + job.worker_log()
    stopped, crashed = sorted(
        (note for note in job.ledger("note") if note["about"] == "evidence"),
        key=lambda note: note["incident"],
    )
    assert stopped["blame"]["ranks"] == [1] and "its process was stopped" in stopped["blame"]["text"]
    waited = {snapshot["rank"]: snapshot for snapshot in stopped["stands"] if snapshot["waited_s"] > 0.3}
    assert {0, 2} <= set(waited) and all(waited[rank]["stacks_from"] == "faulthandler" for rank in (0, 2))
    assert "incident 1: rank 1 had not entered" in job.output
    assert crashed["blame"]["ranks"] == [2]
    dead = next(snapshot for snapshot in crashed["stands"] if snapshot["rank"] == 2)
    assert dead["alive"] is False and dead["ended"] == "SIGKILL"
    (node,) = crashed["nodes"]
    assert node["workers"] == [f"evidence/worker-{dead['worker']}-1"], (
        "must exclude the previous incident's worker"
    )
    report = json.loads(keepstep("guarantee", "report", str(job.run_dir), "--json"))
    total, counted = report["total"], report["incidents"]
    assert total["failures"] == 0 and all(row["resolved"] and "injected" in row["exempt"] for row in counted)
    assert [(one["cause"], one["outcome"]) for one in counted] == [
        ("operator", "rebuilt from a replica"),
        ("host", "rebuilt from a replica"),
    ]
    assert counted[0]["blame"] == stopped["blame"]["text"] and counted[1]["files"] == [node["folder"]]
    folder = job.run_dir / node["folder"]
    survivors = list(folder.glob("worker-*/collectives.json"))
    assert len(survivors) == 3
    archive = tmp_path / "two.tar.gz"
    keepstep("incidents", "bundle", "2", "--run", str(job.run_dir), "--out", str(archive))
    with tarfile.open(fileobj=io.BytesIO(archive.read_bytes())) as tar:
        names = tar.getnames()
    assert any(name.endswith(f"worker-{dead['worker']}-1/summary.json") for name in names)
    assert os.stat(archive).st_mode & 0o777 == 0o600
    lines = keepstep("logs", str(job.run_dir)).splitlines()
    assert lines == sorted(lines, key=lambda line: line[:12])
