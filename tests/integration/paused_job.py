"""A job that pauses at the step in a permit file, so that tests can migrate or kill ranks at chosen steps."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from keepstep.client.job import RequestFailed, request
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.local_job import workers_of
from tests.integration.jobs import (
    STEP_S,
    FinishedJob,
    command,
    environment,
    keepstep,
    run_cli_while_training,
)
from tests.support.job import Job

HELD, UNLIMITED = 8, 1_000_000
WAIT_S = 90.0


class PausedJob(Job):
    """A running job that pauses before step 8 until `resume` is called."""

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
        super().__init__(folder / "run", folder / "out", WAIT_S)
        self.permit = folder / "permit"
        self.permit.write_text(str(HELD))
        line = command(
            self.run_dir,
            (*arguments, "--permit", str(self.permit)),
            ranks=ranks,
            spares=spares,
            options=options,
        )
        self.console.write_bytes(b"")
        self.launch(line, environment(KEEPSTEP_FAULTS=json.dumps(faults), **environ), start_new_session=False)

    def wait_for(self, condition: Callable[[dict[str, Any]], object], what: str) -> None:
        """Wait until the job's status meets the condition."""
        starting = (OSError, RequestFailed, UsageError, KeyError, TypeError, ValueError)
        self.until(lambda: condition(self.status()), what, ignoring=starting)

    def ready(self, kind: str, count: int = 1, held: int = HELD) -> None:
        """Wait for `count` spares of readiness `kind` (empty: none) and for the ranks to reach `held`."""
        self.wait_for(
            lambda s: (not kind or s["spares"][kind] >= count) and s["step"] >= held, f"{count} {kind} spares"
        )

    def resume(self) -> None:
        self.permit.write_text(str(UNLIMITED))

    def migrate(self, rank: int, pause_until: str = "") -> tuple[int, str]:
        """Run `keepstep migrate` as from another machine and return its exit code and output.

        Training continues once the command has printed `pause_until`.
        """
        command = ("migrate", "--rank", str(rank))
        result = run_cli_while_training(
            self.run_dir, self.permit, HELD, *command, remote=True, pause_until=pause_until
        )
        self.resume()
        return result

    def step_until_switching(self, step: int, rank: int, earlier: int | None = None) -> tuple[int, int]:
        """Permit single steps until the planned generation is announced, but no step that could enter it.

        Return the last permitted step and the target worker, which must differ from `earlier`.
        """
        deadline_s = time.monotonic() + WAIT_S
        while time.monotonic() < deadline_s:
            for move in self.status()["moves"]:
                if (move["rank"], move["stage"]) == (rank, "switching") and move["target"] != earlier:
                    return step, move["target"]
            step += 1
            self.permit.write_text(str(step))
            time.sleep(STEP_S)  # only paces the steps; correctness does not depend on it
        raise AssertionError(f"no switch in {WAIT_S} s\n{self.output}")

    def cli(self, *words: str, code: int = 0) -> str:
        """Run a `keepstep` command on this job and return its output."""
        return keepstep(*words, "--run", str(self.run_dir), code=code)

    def ask(self, what: str, **body: Any) -> None:
        request(RunDirectory(self.run_dir), f"/api/{what}", body)

    def worker(self, number: int) -> int:
        """Return the pid of a worker."""
        return workers_of(self.run_dir)[number].pid

    def finish(self) -> FinishedJob:
        return FinishedJob(self.exit_codes(100)[0], self.output, self.run_dir)


@contextmanager
def paused_job(
    folder: Path,
    arguments: tuple[str, ...],
    *,
    ranks: int,
    spares: int = 1,
    faults: tuple[str, ...] = (),
    options: tuple[str, ...] = (),
    **environ: str,
) -> Iterator[PausedJob]:
    job = PausedJob(folder, arguments, ranks, spares, faults, options, environ)
    try:
        yield job
    finally:
        if job.process.poll() is None:
            job.process.send_signal(signal.SIGTERM)
            job.process.wait(30)
