"""Time a job whose link carries its collectives easily, but needs several steps for each step's mirror traffic.

The two nodes are network namespaces, which need root. The job runs under torchrun, and then under Keepstep with a
checkpoint directory, which lets `--redundancy auto` move the mirrors to their own nodes.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mean, median

from keepstep.tools.local_job import JobFailed
from tests.support.cluster import Process
from tests.support.network import PORT, NetworkUnavailableError, network
from tests.support.waiting import wait_until

SCRIPT = Path(__file__).resolve().parents[1] / "workloads" / "expert_job.py"
TORCHRUN = ("torch.distributed.run",)
KEEPSTEP = ("keepstep", "run", "--checkpoint-dir", "saved")
HOSTS = ("node0", "node1")
LINK_MBIT_S = 60
EARLY_STEPS = slice(4, 10)  # the mirrors have their first bases, and have not moved yet
STEADY_STEPS = slice(40, None)
LIMIT_S = 600.0
FULL = ("--steps", "80", "--layers", "16", "--forward-s", "0.3")
QUICK = ("--steps", "48", "--layers", "2", "--forward-s", "0.04")


@dataclass(frozen=True, slots=True)
class TimedRun:
    steps_s: list[float]
    digests: list[str]


def slow_link(folder: Path, *, quick: bool) -> dict[str, float]:
    """Return Keepstep's early and steady step times relative to torchrun's, or nothing without namespaces.

    Raises:
        JobFailed: If a job fails, or the two end with different weights.
    """
    print(f"training on a link of {LINK_MBIT_S} Mbit/s", flush=True)
    arguments = QUICK if quick else FULL
    try:
        plain = _train(folder / "slow-link-torchrun", TORCHRUN, arguments)
    except NetworkUnavailableError as error:
        print(f"skipping the slow link: {error}", file=sys.stderr)
        return {}
    protected = _train(folder / "slow-link-keepstep", KEEPSTEP, arguments)
    if protected.digests != plain.digests:
        raise JobFailed(
            f"the weights are {protected.digests} on the slow link, but {plain.digests} under torchrun"
        )
    step_s = mean(plain.steps_s[STEADY_STEPS])
    return {
        "slow_link_step_s": step_s,
        "slow_link_early_ratio": median(protected.steps_s[EARLY_STEPS]) / step_s,
        "slow_link_step_ratio": mean(protected.steps_s[STEADY_STEPS]) / step_s,
    }


def _train(folder: Path, launcher: Sequence[str], arguments: Sequence[str]) -> TimedRun:
    environment = os.environ | {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "eth0",
        "KEEPSTEP_JOB_TOKEN": secrets.token_hex(16),
    }
    with network() as hosts, contextlib.ExitStack() as stack:
        for host in HOSTS:
            hosts.add(host)
            hosts.limit(host, LINK_MBIT_S)
        nodes: list[Process] = []
        for number, host in enumerate(HOSTS):
            command = [*hosts.inside(host), sys.executable, "-m", *launcher]
            command += ["--nnodes", str(len(HOSTS)), "--node-rank", str(number), "--nproc-per-node", "1"]
            command += ["--master-addr", hosts.hosts[HOSTS[0]], "--master-port", str(PORT)]
            nodes.append(Process([*command, str(SCRIPT), *arguments], folder, host, environment))
            stack.callback(nodes[-1].end)
        wait_until(
            lambda: all(node.exit_code == 0 for node in nodes),
            LIMIT_S,
            "the job on the slow link",
            poll_s=0.5,
            ended=lambda: any(node.exit_code for node in nodes),
            details=lambda: "\n".join(node.output[-4000:] for node in nodes),
            error=JobFailed,
        )
    results = [json.loads((folder / f"rank-{rank}.json").read_text()) for rank in range(len(HOSTS))]
    return TimedRun(
        steps_s=[end_s - start_s for start_s, end_s in pairwise(results[0]["ends_s"])],
        digests=[result["digest"] for result in results],
    )
