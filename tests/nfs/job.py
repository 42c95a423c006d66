"""The part of test_job.py that runs in the guest: `job.py MOUNT_OPTIONS INPUTS BASELINE`.

The controller and all agents share one run directory, as in a job of `keepstep submit slurm`.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from keepstep.client.job import get_json, incidents_of_run
from keepstep.ledger.rundir import RunDirectory
from tests.nfs.machines import EXPORT, SHARED, ClientMachine, start_server
from tests.support.cluster import Process
from tests.support.job import KEEPSTEP, read_ledger
from tests.support.users import give_to_user
from tests.support.waiting import wait_until

CONSOLES = Path("/run/consoles")
RUN = RunDirectory(EXPORT / "run")  # as the server has it
WAIT_S = 500
PAUSE_S = 2  # spares and drills get only idle CPU time


class NfsJob:
    """One run of train.py with two ranks. A third node is a spare node."""

    def __init__(self, name: str, head: ClientMachine, nodes: Sequence[ClientMachine], pause_s: int) -> None:
        self._folder = CONSOLES / name
        self._environment = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "PAUSE_S": str(pause_s),
            "KEEPSTEP_RESUME_DESPITE": "PAUSE_S",
        }
        shared = [f"--log-dir={SHARED}/run", f"--token-file={SHARED}/token"]
        # fmt: off
        self.controller = self.start(head, [
            *KEEPSTEP, "controller", *shared, f"--bind={head.address}:0", "--nnodes=2", "--nproc-per-node=1",
            f"--spares={len(nodes) - 2}", "--checkpoint-dir=checkpoints", "--checkpoint-every=20steps",
            "--checkpoint-keep=2", "train.py",
        ])
        # fmt: on
        self._address = self.until(RUN.address, "the controller")
        self.agents = {}
        for index, node in enumerate(nodes):
            options = [f"--join={self._address.url}", f"--node={node.name}", "--slots=1"]
            if index > 1:
                options.append("--spare-node")
            self.agents[node] = self.start(node, [*KEEPSTEP, "agent", *shared, *options])

    def start(self, machine: ClientMachine, command: Sequence[str]) -> Process:
        return Process(machine.command(command), self._folder, machine.name, self._environment)

    def status(self) -> dict:
        return get_json(self._address, "/api/status")

    def until(self, condition: Callable[[], object], what: str):
        print(f"{time.monotonic():.0f} s: waiting for {what}", flush=True)
        return wait_until(
            condition, WAIT_S, what, poll_s=1, ended=lambda: self.controller.exit_code is not None
        )

    def train(self, steps: int) -> None:
        last_step = (self.status()["step"] or 0) + steps
        self.until(lambda: (self.status()["step"] or 0) >= last_step, f"step {last_step}")

    def has_drilled(self) -> bool:
        verification = self.status()["verification"]
        return bool(verification["drill_result"]) and not verification["drill_pending_ranks"]


def terminate(process: Process) -> int:
    [child] = psutil.Process(process.process.pid).children()
    child.terminate()
    return process.process.wait(WAIT_S)


def recover_and_stop(head: ClientMachine, login: ClientMachine, nodes: list[ClientMachine]) -> ClientMachine:
    """Cut the power of rank 0's node while `login` reads the ledger, then stop the job. Returns the lost node."""
    job = NfsJob("first", head, nodes, PAUSE_S)
    reader = job.start(login, [sys.executable, "-m", "tests.nfs.ledger_reader", f"run/{RUN.ledger.name}"])
    job.train(3)
    job.until(job.has_drilled, "the drills")
    assert job.status()["verification"]["drill_result"] == "passed", job.status()["verification"]
    job.until(lambda: job.status()["verification"]["verified"], "the other self-checks")

    name = next(row["node"] for row in job.status()["workers"] if row["rank"] == 0)
    [lost] = [node for node in nodes if node.name == name]
    lost.lose_power()
    job.train(7)
    verify = login.command([*KEEPSTEP, "guarantee", "verify", "run"])
    subprocess.run(verify, check=True, timeout=WAIT_S)
    assert terminate(job.controller) == 128 + signal.SIGTERM
    for node in job.agents.keys() - {lost}:
        job.agents[node].process.wait(WAIT_S)

    [incident] = incidents_of_run(RUN)
    assert incident["steps_lost"] == 0 and incident["bit_exact"], incident
    length = str(len(read_ledger(RUN.path)))
    wait_until(
        lambda: length in reader.output.splitlines(),
        WAIT_S,
        "the reader to see the last entry",
        ended=lambda: reader.exit_code is not None,
    )
    assert reader.exit_code is None, reader.output
    terminate(reader)
    return lost


def resume(head: ClientMachine, nodes: list[ClientMachine]) -> None:
    job = NfsJob("resumed", head, nodes, pause_s=0)
    job.until(lambda: job.controller.exit_code is not None, "the end")
    assert job.controller.exit_code == 0
    assert "no step was lost" in job.controller.output


def contents(folder: Path) -> dict[str, list[bytes] | None]:
    return {
        str(path.relative_to(folder)): path.read_bytes().split(b"\n") if path.is_file() else None
        for path in folder.rglob("*")
    }


def assert_same_output(baseline: Path) -> None:
    expected = contents(baseline / "out")
    actual = contents(EXPORT / "out")
    assert actual.keys() == expected.keys(), sorted(actual)
    for name, lines in expected.items():
        for wanted, found in zip(lines or (), actual[name] or (), strict=True):
            assert found == wanted, f"{name} has {found[:200]} instead of {wanted[:200]}"


def main(mount_options: str, inputs: Path, baseline: Path) -> None:
    start_server()
    shutil.copytree(inputs, EXPORT, dirs_exist_ok=True)
    (EXPORT / "token").touch(mode=0o600)
    (EXPORT / "token").write_text(os.urandom(24).hex())
    give_to_user(EXPORT)
    names = ("head", "login", "node0", "node1", "node2")
    head, login, *nodes = (ClientMachine(name, number, mount_options) for number, name in enumerate(names, 2))
    try:
        nodes.remove(recover_and_stop(head, login, nodes))
        resume(head, nodes)
        assert_same_output(baseline)
        verify = login.command([*KEEPSTEP, "checkpoint", "verify", "checkpoints"])
        subprocess.run(verify, check=True, timeout=WAIT_S)
    finally:
        for path in sorted(CONSOLES.rglob("*.txt")):
            lines = path.read_text(errors="replace").splitlines()
            print(
                f"--- {path}",
                *(line for line in lines if "has finished step" not in line),
                sep="\n",
                flush=True,
            )


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
