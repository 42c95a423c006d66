"""Every command works with the newest and with the lowest versions of the dependencies."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from tests.wheel.installation import ROOT, TIMEOUT_S, Installation, free_endpoint

# In this order, while a job trains that has had one incident.
DURING_THE_JOB = (
    "status",
    "logs",
    "replicas",
    "health report --node first --kind test --severity info",
    "health",
    "fill add -- sleep 600",
    "fill list",
    "fill remove 1",
    "migrate --rank 1",
    "drain first --wait 0",
    "undrain first",
)
AFTER_THE_JOB = (
    "incidents --run job",
    "incidents show 1 --run job",
    "incidents bundle 1 --run job",
    "guarantee report job --html",
    "guarantee correct job 1 --not-resolved --by test --because test",
    "guarantee verify job",
    "checkpoint list checkpoints",
    "checkpoint verify checkpoints",
    "checkpoint export checkpoints exported",
)
WITH_A_MONITOR = ("net clocks", "net matrix", "net diagnose")
STANDALONE = (
    "submit slurm --dry-run --nodes 2 train.py",
    "submit kubernetes --dry-run --image example --nodes 2 train.py",
    "policy show",
    "policy check policy.toml",
    "policy test signals.jsonl",
    "cost --gpus 64 --failures 100",
    "doctor --slots 1",
)
# The tests of this folder start these themselves.
IN_OWN_TESTS = (
    "run",
    "controller",
    "agent",
    "kill",
    "monitor",
    "dashboard",
    "report",
    "simulate",
    "prove",
    "demo",
    "rehearse",
)

pytestmark = pytest.mark.timeout(1800)


@pytest.fixture(scope="module", params=["newest", "lowest"])
def installed(request: pytest.FixtureRequest) -> Installation:
    installation: Installation = request.getfixturevalue(request.param)
    for name in ("wheel/endless.py", "compat/v0_2_0/policy.toml", "compat/v0_2_0/signals.jsonl"):
        shutil.copy(ROOT / "tests" / name, installation.folder)
    return installation


def fetch(url: str, token: str) -> bytes:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {token}")]
    with opener.open(url, timeout=TIMEOUT_S) as answer:
        return answer.read()


@pytest.fixture(scope="module")
def job(installed: Installation) -> None:
    """Take a job through a kill and `DURING_THE_JOB`, and leave its run directory and a checkpoint."""
    endpoint = free_endpoint()
    metrics = free_endpoint()
    common = "--token-file job.token --log-dir job"
    settings = f"--bind {endpoint} --nproc-per-node 2 --spares 1 --checkpoint-dir checkpoints"
    if "cryptography" in installed.versions():
        generate = "openssl genpkey -algorithm ed25519 -out ledger.key"
        subprocess.run(generate.split(), cwd=installed.folder, check=True, timeout=TIMEOUT_S)
        settings += " --ledger-key ledger.key"
    node = f"--join {endpoint} --node first --slots 3 --metrics-port {metrics.partition(':')[2]}"
    with installed.start(f"keepstep controller {common} {settings} endless.py") as controller:
        wait_until((installed.folder / "job/controller.json").exists, TIMEOUT_S, ended=controller.poll)
        with installed.start(f"keepstep agent {common} {node}") as agent:
            installed.wait_for_training(agent, "job")
            installed.kill_rank("job", 1)
            wait_until(
                lambda: "rebuilt" in installed.run("keepstep incidents --run job --json"),
                TIMEOUT_S,
                "the recovery",
                poll_s=1,
                ended=agent.poll,
            )
            for address in (endpoint, metrics):
                assert b"keepstep_" in fetch(
                    f"http://{address}/metrics", (installed.folder / "job.token").read_text()
                )
            installed.run("keepstep rehearse --run job", exit_code=2)  # the job is model-aware
            for line in DURING_THE_JOB:
                options, separator, rest = line.partition(" -- ")
                installed.run(f"keepstep {options} --run job{separator}{rest}")
            controller.terminate()
            assert controller.wait(TIMEOUT_S) == agent.wait(TIMEOUT_S)


def test_every_command_has_help_and_a_test(installed: Installation) -> None:
    commands = ["keepstep"]
    for command in commands:
        text = installed.run(f"{command} --help")
        assert f"Usage: {command}" in text
        commands += [
            f"{command} {name}" for name in re.findall(r"(?m)^  (\S+)", text.partition("Commands:")[2])
        ]
    assert {"keepstep run", "keepstep demo", "keepstep guarantee verify"} <= set(commands)
    tested = (*DURING_THE_JOB, *AFTER_THE_JOB, *WITH_A_MONITOR, *STANDALONE, *IN_OWN_TESTS)
    for command in commands:
        assert any(f"keepstep {line} ".startswith(f"{command} ") for line in tested), (
            f"no test runs {command}"
        )


@pytest.mark.parametrize("line", STANDALONE)
def test_standalone_command_succeeds(installed: Installation, line: str) -> None:
    assert installed.run(f"keepstep {line}")


@pytest.mark.usefixtures("job")
@pytest.mark.parametrize("line", AFTER_THE_JOB)
def test_command_reads_a_finished_job(installed: Installation, line: str) -> None:
    assert installed.run(f"keepstep {line}")


def test_monitor_measures_a_second_host(installed: Installation) -> None:
    endpoint = free_endpoint()
    monitor = "keepstep monitor --token-file job.token"

    def has_both_clocks() -> bool:
        hosts = json.loads(installed.run("keepstep net clocks --run fleet --json"))["hosts"]
        return sum(host["offset_ns"] is not None for host in hosts) == 2

    with (
        installed.start(
            f"{monitor} --node first --bind {endpoint} --log-dir fleet --net-window 0.5"
        ) as collector,
        installed.start(f"{monitor} --node second --join {endpoint}") as member,
    ):
        wait_until((installed.folder / "fleet/controller.json").exists, TIMEOUT_S, ended=collector.poll)
        wait_until(has_both_clocks, TIMEOUT_S, "both clocks", poll_s=1, ended=member.poll)
        for line in WITH_A_MONITOR:
            assert installed.run(f"keepstep {line} --run fleet")


def test_chart_is_drawn_with_the_lowest_matplotlib(lowest: Installation) -> None:
    lowest.run("keepstep cost --gpus 64 --failures 100 --png cost.png")
    assert (lowest.folder / "cost.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.usefixtures("job")
def test_packaged_data_files_are_found(installed: Installation) -> None:
    assert json.loads(installed.run("keepstep simulate llama3 --gpus 16 --json"))
    installed.run("keepstep report job --html report.html")
    assert "<html" in (installed.folder / "report.html").read_text(encoding="utf-8")


@pytest.mark.usefixtures("job")
def test_dashboard_serves_every_asset_and_the_figures(installed: Installation) -> None:
    with installed.start("keepstep dashboard job --no-browser", stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        base, token = Path(server.stdout.readline().split()[-1]).read_text().strip().split("#token=")
        for asset in (ROOT / "keepstep" / "dashboard" / "static").iterdir():
            assert fetch(f"{base}static/{asset.name}", token) == asset.read_bytes()
        assert json.loads(fetch(f"{base}api/figures", token))["charts"]


def test_quick_start_recovers_exactly(installed: Installation) -> None:
    assert "Identical: 18 steps" in installed.run(
        "keepstep prove --ranks 2 --kill rank=1,step=7 short_sequences.py"
    )


def test_demo_recovers_exactly(installed: Installation) -> None:
    output = installed.run("keepstep demo --steps 20 --seed 1 --json demo.json")
    assert output.startswith("Transparent mode") and "the script calls init_process_group" in output
    result = json.loads((installed.folder / "demo.json").read_text())
    assert (result["identical"], result["steps"], result["committed_steps_lost"]) == (True, 20, 0)
