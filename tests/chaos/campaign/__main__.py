"""Run a seeded campaign of combined faults. It needs root, for network namespaces and small disks.

`--profile gpu` injects the faults of GPU clusters instead (tests/cuda/campaign). That needs the CUDA stub, not root.
`--profile megatron` injects those into a Megatron job on one hardware queue.
`--profile world` changes files and machines between the faults (tests/chaos/campaign/world).
`--profile healthy` disturbs jobs without any fault (tests/chaos/campaign/healthy), and `healthy-gpu` does so on the stub.
`--profile hangs` lets ranks hang (tests/chaos/campaign/hangs), and `hangs-gpu` does so on the stub. Neither needs root.
`--profile stops` stops jobs during hangs and validations (tests/chaos/campaign/stops), and `stops-gpu` does so on the stub.

The seed fixes the faults and their order, but not their exact timing. A job that fails prints the command that
repeats it, and the campaign continues with the next.
"""

from __future__ import annotations

import argparse
import functools
import itertools
import multiprocessing
import random
import signal
import sys
import tempfile
import traceback
from collections import Counter
from pathlib import Path

import pytest

from tests.chaos.campaign.hangs import plan as hang_plan
from tests.chaos.campaign.hangs.run import HangCampaign
from tests.chaos.campaign.healthy import plan as healthy_plan
from tests.chaos.campaign.healthy.run import HealthyCampaign
from tests.chaos.campaign.plan import draw
from tests.chaos.campaign.run import Campaign
from tests.chaos.campaign.stops import plan as stop_plan
from tests.chaos.campaign.stops.run import StopCampaign
from tests.chaos.campaign.world import plan as world_plan
from tests.chaos.campaign.world.run import WorldCampaign
from tests.cuda.campaign import plan as gpu_plan
from tests.cuda.campaign.run import GpuCampaign
from tests.prefork.session import preforked, use_sitecustomize

COMMAND = "python -m tests.chaos.campaign"
MAX_FAILED_JOBS = 10
PROFILES = {
    "cluster": (draw, Campaign),
    "gpu": (gpu_plan.draw, GpuCampaign),
    "hangs": (hang_plan.draw, HangCampaign),
    "hangs-gpu": (hang_plan.draw_gpu, HangCampaign),
    "megatron": (gpu_plan.draw_megatron, GpuCampaign),
    "world": (world_plan.draw, WorldCampaign),
    "healthy": (healthy_plan.draw, HealthyCampaign),
    "healthy-gpu": (healthy_plan.draw_gpu, HealthyCampaign),
    "stops": (stop_plan.draw, StopCampaign),
    "stops-gpu": (stop_plan.draw_gpu, StopCampaign),
}
# The other profiles run jobs until they have injected --faults.
DEFAULT_JOBS = {
    "hangs": range(len(hang_plan.PARALLELISMS)),
    "hangs-gpu": range(len(hang_plan.PARALLELISMS)),
    "healthy": range(len(healthy_plan.CPU_JOBS)),
    "healthy-gpu": range(len(healthy_plan.GPU_JOBS)),
    "stops": range(len(stop_plan.LAYOUTS)),
    "stops-gpu": range(len(stop_plan.LAYOUTS)),
}
log = functools.partial(print, flush=True)


def run_job(arguments: argparse.Namespace, seed: int, folder: Path, number: int) -> Counter[str]:
    totals: Counter[str] = Counter()
    draw_plan, campaign = PROFILES[arguments.profile]
    options = f"--profile {arguments.profile} --seed {seed} --rounds {arguments.rounds}"
    if arguments.changes:
        draw_plan = functools.partial(draw_plan, changes=arguments.changes)
        options += f" --changes {' '.join(arguments.changes)}"
    plan = draw_plan(seed, number, arguments.rounds)
    log_job = functools.partial(log, f"job {number}:")
    log_job(plan)
    try:
        campaign(plan, folder / f"job-{number}", totals, log_job).run()
    # A job that has ended early can also make an injection fail. pytest's exceptions report a missing tool.
    except (Exception, pytest.skip.Exception, pytest.fail.Exception):
        totals["failed"] += 1
        log_job(f"FAILED: {traceback.format_exc(limit=-3)}")
        log_job(f"logs: {folder / f'job-{number}'}")
        log_job(f"repeat: {COMMAND} {options} --job {number}")
    return totals


def run_jobs(arguments: argparse.Namespace, seed: int, folder: Path) -> Counter[str]:
    totals: Counter[str] = Counter()
    run = functools.partial(run_job, arguments, seed, folder)
    if arguments.processes > 1:
        # After Ctrl-C the pool sends SIGTERM, which would interrupt a cleanup that SIGINT had begun.
        context = multiprocessing.get_context("fork")
        with context.Pool(arguments.processes, signal.signal, (signal.SIGINT, lambda *_: None)) as pool:
            for counts in pool.imap_unordered(run, arguments.job):
                totals.update(counts)
            pool.close()
            pool.join()
        return totals
    for number in arguments.job or itertools.count():
        if not arguments.job:
            if totals["faults"] >= arguments.faults or totals["failed"] >= MAX_FAILED_JOBS:
                break
            log(f"{totals['faults']} faults so far")
        totals.update(run(number))
    return totals


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--profile", choices=PROFILES, default="cluster", help="kind of faults [%(default)s]")
    parser.add_argument("--faults", type=int, default=100, help="faults to inject [%(default)s]")
    parser.add_argument("--seed", type=int, help="seed to repeat [default: random, and printed]")
    parser.add_argument("--job", type=int, nargs="+", help="run exactly these jobs of the seed")
    parser.add_argument(
        "--changes", nargs="+", choices=world_plan.CHANGES, help="for --profile world [default: all]"
    )
    parser.add_argument("--rounds", type=int, default=10, help="rounds of faults per job [%(default)s]")
    parser.add_argument("--keep", type=Path, help="parent of the run directories [default: a temporary one]")
    parser.add_argument("--processes", type=int, default=1, help="jobs that run at once [%(default)s]")
    arguments = parser.parse_args()
    arguments.job = arguments.job or DEFAULT_JOBS.get(arguments.profile)
    if arguments.processes > 1 and not arguments.job:
        parser.error("--processes needs --job")
    if arguments.changes and arguments.profile != "world":
        parser.error("--changes needs --profile world")
    seed = random.SystemRandom().randrange(1_000_000) if arguments.seed is None else arguments.seed
    folder = (arguments.keep or Path(tempfile.mkdtemp(prefix="keepstep-campaign-"))).absolute()
    log(f"seed {seed}, run directories under {folder}")
    for number in (signal.SIGINT, signal.SIGTERM):  # remove the namespaces and disks on the way out
        signal.signal(number, signal.default_int_handler)
    if arguments.profile == "world":  # its jobs have another user, who cannot share the prefork servers
        totals = run_jobs(arguments, seed, folder)
    else:
        use_sitecustomize()
        with tempfile.TemporaryDirectory() as servers, preforked(Path(servers)):
            totals = run_jobs(arguments, seed, folder)
    log(f"seed {seed}: " + ", ".join(f"{name} {count}" for name, count in sorted(totals.items())))
    return 1 if totals["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
