"""Run a seeded campaign of combined faults. It needs root, for network namespaces and small disks.

`--profile gpu` injects the faults of GPU clusters instead (tests/cuda/campaign). That needs the CUDA stub, not root.

The seed fixes the faults and their order, but not their exact timing. A job that fails prints the command that
repeats it, and the campaign continues with the next.
"""

from __future__ import annotations

import argparse
import functools
import random
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

from keepstep.errors import KeepstepError
from keepstep.tools.local_job import JobFailed
from tests.chaos.campaign.plan import draw
from tests.chaos.campaign.run import Campaign
from tests.cuda.campaign import plan as gpu_plan
from tests.cuda.campaign.run import GpuCampaign
from tests.prefork.session import preforked, use_sitecustomize

COMMAND = "python -m tests.chaos.campaign"
MAX_FAILED_JOBS = 10
PROFILES = {"cluster": (draw, Campaign), "gpu": (gpu_plan.draw, GpuCampaign)}
log = functools.partial(print, flush=True)


def run_jobs(arguments: argparse.Namespace, seed: int, folder: Path) -> Counter[str]:
    totals: Counter[str] = Counter()
    number = arguments.job or 0
    draw_plan, campaign = PROFILES[arguments.profile]
    while totals["faults"] < arguments.faults and totals["failed"] < MAX_FAILED_JOBS:
        plan = draw_plan(seed, number, arguments.rounds)
        log(f"job {number}: {plan} ({totals['faults']} faults so far)")
        try:
            campaign(plan, folder / f"job-{number}", totals, log).run()
        except (AssertionError, JobFailed, KeepstepError) as error:
            totals["failed"] += 1
            log(f"FAILED: {error}")
            log(
                f"repeat: {COMMAND} --profile {arguments.profile} --seed {seed} --job {number} --rounds {arguments.rounds}"
            )
        if arguments.job is not None:
            break
        number += 1
    return totals


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--profile", choices=PROFILES, default="cluster", help="kind of faults [%(default)s]")
    parser.add_argument("--faults", type=int, default=100, help="faults to inject [%(default)s]")
    parser.add_argument("--seed", type=int, help="seed to repeat [default: random, and printed]")
    parser.add_argument("--job", type=int, help="run only this job of the seed")
    parser.add_argument("--rounds", type=int, default=10, help="rounds of faults per job [%(default)s]")
    parser.add_argument("--keep", type=Path, help="parent of the run directories [default: a temporary one]")
    arguments = parser.parse_args()
    seed = random.SystemRandom().randrange(1_000_000) if arguments.seed is None else arguments.seed
    folder = (arguments.keep or Path(tempfile.mkdtemp(prefix="keepstep-campaign-"))).absolute()
    log(f"seed {seed}, run directories under {folder}")
    for number in (signal.SIGINT, signal.SIGTERM):  # remove the namespaces and disks on the way out
        signal.signal(number, signal.default_int_handler)
    use_sitecustomize()
    with tempfile.TemporaryDirectory() as servers, preforked(Path(servers)):
        totals = run_jobs(arguments, seed, folder)
    log(f"seed {seed}: " + ", ".join(f"{name} {count}" for name, count in sorted(totals.items())))
    return 1 if totals["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
