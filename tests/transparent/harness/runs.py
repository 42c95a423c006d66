"""Run a job to its end while answering its probes."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from keepstep.wire.memory.shared_memory import WorkerSegment
from tests.support.polling import readable
from tests.support.stuck_jobs import save_stacks
from tests.transparent.harness.injector import Injector
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.launch import Launch
from tests.transparent.harness.outcome import Announcement, Outcome
from tests.transparent.harness.plan import Call, Kill, Stop

POLL_S = 0.1
MESSAGE_BYTES = 4096
MESSAGE_TIMEOUT_S = 30.0
DEFAULT_RESTART_BUDGET = 3  # recoveries without a spare; see docs/guides/spares.md

# Each test process has its own baselines, because its jobs share the hash seed of its prefork servers.
_baselines: dict[str, Outcome] = {}


def run_baseline(folder: Path, job: JobDescription) -> Outcome:
    """Run the job without Keepstep in `folder`, and assert that it succeeds."""
    outcome = _run(folder, dataclasses.replace(job, checkpoints=None), Launch.start_torchrun, (), 0)
    assert outcome.exit_code == 0, f"the baseline failed\n{outcome.describe()}"
    return outcome


def shared_baseline(folder: Path, job: JobDescription) -> Outcome:
    """Like `run_baseline`, but reuse an earlier test's run of the same training. Do not change its files."""
    without_keepstep = dataclasses.replace(job, spares=0, nodes=1, options=(), checkpoints=None)
    variables = {name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"}
    key = repr((without_keepstep, sorted(variables.items())))
    if key not in _baselines:
        _baselines[key] = run_baseline(folder, job)
    return _baselines[key]


def run_protected(
    folder: Path,
    job: JobDescription,
    plan: Sequence[Kill | Call | Stop] = (),
    *,
    seed: int = 0,
    after: Outcome | None = None,
) -> Outcome:
    """Run the job under Keepstep in `folder`, and carry out the plan. Nothing is asserted.

    With `after`, it is a new job in the working directory of that run.
    """
    if after is not None:
        folder.mkdir(parents=True)
        (folder / "outputs").symlink_to(after.outputs.resolve())
    # Kills follow each other faster than a new spare starts, so each may count against the budget.
    kills = sum(isinstance(entry, Kill) for entry in plan)
    if kills > DEFAULT_RESTART_BUDGET and "--max-restarts" not in job.options:
        job = dataclasses.replace(job, options=(*job.options, "--max-restarts", str(kills * job.ranks)))
    return _run(folder, job, Launch.start_keepstep, plan, seed)


def _run(
    folder: Path,
    job: JobDescription,
    start: Callable[[Launch], None],
    plan: Sequence[Kill | Call | Stop],
    seed: int,
) -> Outcome:
    launch = Launch(job, folder.absolute())
    outcome = Outcome(job, launch.folder)
    injector = Injector(launch, outcome, plan, seed)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"\0{launch.name}")
            listener.listen(128)
            start(launch)
            _serve(listener, launch, injector)
        outcome.exit_code = launch.exit_code
        if outcome.exit_code is not None:
            injector.finish()
            outcome.leftovers = launch.leftovers()
        else:
            save_stacks(launch.processes(), launch.folder)
    except Exception as error:
        error.add_note(outcome.describe())
        raise
    finally:
        launch.end()
    return outcome


def _serve(listener: socket.socket, launch: Launch, injector: Injector) -> None:
    deadline_s = time.monotonic() + launch.job.timeout_s
    while launch.exit_code is None and (now_s := time.monotonic()) < deadline_s:
        if injector.due_s is not None and injector.due_s <= now_s:
            injector.fire()
        wait_s = POLL_S if injector.due_s is None else min(POLL_S, injector.due_s - now_s)
        if readable([listener], wait_s):
            with listener.accept()[0] as probe:  # closing it lets the sender continue
                if (announcement := _receive(probe)) is not None:
                    injector.on_announcement(announcement)


def _receive(probe: socket.socket) -> Announcement | None:
    """Return the next announcement, or None if its sender has been killed."""
    probe.settimeout(MESSAGE_TIMEOUT_S)
    with contextlib.suppress(ConnectionError, FileNotFoundError):
        if data := probe.recv(MESSAGE_BYTES):
            fields, step = json.loads(data), 0
            if path := fields.pop("segment"):
                with WorkerSegment.open(path) as segment:
                    step = segment.step
            return Announcement(**fields, step=step, time_s=time.monotonic())
    return None
