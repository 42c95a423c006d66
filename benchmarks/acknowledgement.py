"""Per-step cost of waiting for the backup node to acknowledge the state record.

Two agents run one rank each, on loopback. The rank times sending the record and waiting for the
acknowledgement at the commit barrier, which is all that a second node adds to a step. Loopback has no network
round trip, but both agents, both ranks and the controller share the cores, so the result is mostly scheduling
delay.
"""

from __future__ import annotations

import json
import os
import secrets
import socket
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from statistics import median

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results

JOB = Path(__file__).resolve().parent / "workloads" / "acknowledgement_job.py"
HOSTS = ("127.0.0.2", "127.0.0.3")
WARM_UP_STEPS = 20
LIMIT_S = 180.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Acknowledgement:
    """Medians in seconds; `tail_s` is the 99th percentile."""

    ack_s: float
    tail_s: float
    step_s: float
    record_bytes: int
    steps: int


def measure(quick: bool) -> Acknowledgement:
    """Run the job. Raise RuntimeError with the tail of its output if it fails."""
    steps = 200 if quick else 1500
    with tempfile.TemporaryDirectory(prefix="keepstep-ack-") as name:
        folder = Path(name)
        token = folder / "token"
        token.touch(mode=0o600)
        token.write_text(secrets.token_hex(32))
        port = free_port()
        result = folder / "result.json"
        jobs = []
        try:
            for rank, host in enumerate(HOSTS):
                command = [
                    *(sys.executable, "-m", "keepstep", "run", "--nnodes", str(len(HOSTS))),
                    *("--nproc-per-node", "1", "--node-rank", str(rank), "--job", "ack"),
                    *("--rdzv-endpoint", f"127.0.0.1:{port}", "--advertise", host),
                    *("--token-file", str(token), "--log-dir", str(folder / f"run-{rank}")),
                    *(str(JOB), "--steps", str(steps), "--result", str(result)),
                ]
                with (folder / f"{rank}.txt").open("wb") as log:
                    jobs.append(
                        subprocess.Popen(
                            command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
                        )
                    )
            for rank, job in enumerate(jobs):
                if job.wait(LIMIT_S) != 0:
                    output = (folder / f"{rank}.txt").read_text(errors="replace").splitlines()[-15:]
                    raise RuntimeError(
                        f"node {rank} exited with code {job.returncode}:\n" + "\n".join(output)
                    )
        finally:
            for job in jobs:
                if job.poll() is None:
                    job.terminate()
                    job.wait(60)
        found = json.loads(result.read_text())
    spent = sorted(found["spent_s"][WARM_UP_STEPS:])
    return Acknowledgement(
        ack_s=median(spent),
        tail_s=spent[int(0.99 * len(spent))],
        step_s=median(found["steps_s"][WARM_UP_STEPS:]),
        record_bytes=found["record_bytes"],
        steps=len(spent),
    )


def free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return int(sock.getsockname()[1])


def main(options: Options) -> None:
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    found = measure(options.quick)
    print(
        table(
            ("steps", "record bytes", "median ms", "p99 ms", "median step ms"),
            [
                (
                    found.steps,
                    found.record_bytes,
                    *(1000 * s for s in (found.ack_s, found.tail_s, found.step_s)),
                )
            ],
        )
    )
    figures = {"gate_ack_ms": 1000 * found.ack_s, "gate_ack_p99_ms": 1000 * found.tail_s}
    write_results(options, {**figures, "step_ms": 1000 * found.step_s})


if __name__ == "__main__":
    start(main, __doc__)
