"""A job that stands at a permit, so that a test can move and harm its ranks at steps of its choice."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from keepstep.client.job import NoAnswer, request, status_of
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import (
    STEP_S,
    Job,
    ask_while_training,
    command,
    environment,
    keepstep,
)

HELD, FREE = 8, 1_000_000
WAIT_S = 90.0


class Moving:
    """A job held before step 8 until `free`, and what can be asked of it."""

    def __init__(
        self,
        folder: Path,
        arguments: tuple[str, ...],
        ranks: int,
        spares: int,
        faults: tuple[str, ...],
        options: tuple[str, ...],
        environ: dict[str, str],
    ) -> None:
        self.permit = folder / "permit"
        self.permit.write_text(str(HELD))
        self.run_dir = folder / "run"
        self.output = folder / "out"
        line = command(
            self.run_dir,
            (*arguments, "--permit", str(self.permit)),
            ranks=ranks,
            spares=spares,
            options=options,
        )
        with self.output.open("w") as file:
            self.process = subprocess.Popen(
                line,
                env=environment(KEEPSTEP_FAULTS=json.dumps(faults), **environ),
                stdout=file,
                stderr=subprocess.STDOUT,
            )

    def status(self) -> dict[str, Any]:
        return status_of(RunDirectory(self.run_dir))

    def wait_for(self, condition: Callable[[dict[str, Any]], object], what: str) -> None:
        deadline_s = time.monotonic() + WAIT_S
        while True:
            try:
                if condition(self.status()):
                    return
            except (OSError, NoAnswer, UsageError, KeyError, TypeError, ValueError):
                pass  # it is just beginning
            assert self.process.poll() is None, f"{what}: the job has ended\n{self.output.read_text()}"
            assert time.monotonic() < deadline_s, f"{what}: not in {WAIT_S} s\n{self.output.read_text()}"
            time.sleep(0.05)

    def ready(self, kind: str, count: int = 1, held: int = HELD) -> None:
        """Until `count` spares are `kind` ("": there are none) and the ranks stand at the permit."""
        self.wait_for(
            lambda s: (not kind or s["spares"][kind] >= count) and s["step"] >= held, f"{count} {kind} spares"
        )

    def free(self) -> None:
        self.permit.write_text(str(FREE))

    def migrate(self, rank: int) -> tuple[int, str]:
        """`keepstep migrate` while training goes on, as whoever is on call asks for it: from another machine."""
        command = ("migrate", "--rank", str(rank))
        told = ask_while_training(self.run_dir, self.permit, HELD, *command, elsewhere=True)
        self.free()
        return told

    def step_until_switching(self, step: int, rank: int, earlier: int | None = None) -> tuple[int, int]:
        """One step after another until the planned generation is announced, and none that could enter it.

        Returns the newest permitted step, and the worker that is to take over: another than `earlier`.
        """
        deadline_s = time.monotonic() + WAIT_S
        while time.monotonic() < deadline_s:
            for move in self.status()["moves"]:
                if (move["rank"], move["stage"]) == (rank, "switching") and move["target"] != earlier:
                    return step, move["target"]
            step += 1
            self.permit.write_text(str(step))
            time.sleep(STEP_S)  # the pace of the steps, on which nothing depends
        raise AssertionError(f"no switch in {WAIT_S} s\n{self.output.read_text()}")

    def told(self, *words: str, code: int = 0) -> str:
        """What a command of `keepstep` says of this job."""
        return keepstep(*words, "--run", str(self.run_dir), code=code)

    def ask(self, what: str, **body: Any) -> None:
        request(RunDirectory(self.run_dir), f"/api/{what}", body)

    def worker(self, number: int) -> int:
        """The process id of a worker."""
        return workers_of(self.run_dir)[number].pid

    def finish(self) -> Job:
        return Job(self.process.wait(100), self.output.read_text(), self.run_dir)


@contextmanager
def moving(
    folder: Path,
    arguments: tuple[str, ...],
    *,
    ranks: int,
    spares: int = 1,
    faults: tuple[str, ...] = (),
    options: tuple[str, ...] = (),
    **environ: str,
) -> Iterator[Moving]:
    job = Moving(folder, arguments, ranks, spares, faults, options, environ)
    try:
        yield job
    finally:
        if job.process.poll() is None:
            job.process.send_signal(signal.SIGTERM)
            job.process.wait(30)
