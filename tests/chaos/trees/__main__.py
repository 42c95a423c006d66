"""Run a campaign of generated scripts with random faults, and compare their files with torchrun's."""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from tests.chaos.trees.cases import MODES, WRITERS
from tests.chaos.trees.jobs import FAULTS, WEIGHTS, TreeJob, TreeOutcome, run_job
from tests.prefork.session import preforked, use_sitecustomize


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.trees", description=__doc__)
    add = parser.add_argument
    add("--cases", type=int, default=300, help="cases in each mode [%(default)s]")
    add("--first-seed", type=int, default=0)
    add("--mode", choices=(*MODES, "both"), default="both")
    add("--processes", type=int, default=1, help="jobs that run at the same time [%(default)s]")
    add("--cases-per-job", type=int, default=15, help="cases that share a job and its faults [%(default)s]")
    add("--writers", nargs="+", choices=WRITERS, default=tuple(WRITERS), help="use only these writers")
    add("--faults", nargs="*", choices=FAULTS, default=FAULTS, help="send only these faults, or none")
    add("--keep", action="store_true", help="keep the folders of jobs that pass too")
    return parser.parse_args()


def summarize(outcomes: Sequence[TreeOutcome]) -> str:
    """Return the number of cases that differ, in all and by writer."""
    finished = [outcome for outcome in outcomes if outcome.error is None]
    cases = [case for outcome in finished for case in outcome.cases]
    differences = [difference for outcome in finished for difference in outcome.differences]
    used = Counter(writer for case in cases for writer in (*case.writers, WEIGHTS))
    wrong = Counter(difference.writer for difference in differences)
    headline = (
        f"{len({difference.seed for difference in differences})} of {len(cases)} cases differ, "
        f"after {sum(len(outcome.injected) for outcome in finished)} faults; "
        f"{len(outcomes) - len(finished)} of {len(outcomes)} jobs failed, whose cases have no verdict"
    )
    return "\n".join(
        [headline, *(f"  {name:15} {wrong[name]:4} of {used[name]}" for name in sorted(used | wrong))]
    )


def main() -> int:
    options = parse()
    modes = MODES if options.mode == "both" else (options.mode,)
    seeds = range(options.first_seed, options.first_seed + options.cases)
    jobs = [
        TreeJob(mode, seeds[start : start + options.cases_per_job], options.writers, options.faults)
        for start in range(0, len(seeds), options.cases_per_job)
        for mode in modes
    ]
    folder = Path(tempfile.mkdtemp(prefix="trees-"))
    print(f"{len(jobs)} jobs in {folder}", flush=True)
    start_s = time.monotonic()
    outcomes: list[TreeOutcome] = []
    use_sitecustomize()
    with preforked(folder), ThreadPoolExecutor(options.processes) as pool:
        try:
            for future in as_completed([pool.submit(run_job, job, folder / job.name) for job in jobs]):
                outcome = future.result()
                outcomes.append(outcome)
                progress = f"[{len(outcomes)}/{len(jobs)}, {time.monotonic() - start_s:.0f} s]"
                print(progress, "equal" if outcome.has_passed else "FAILED", outcome, flush=True)
                if outcome.has_passed and not options.keep:
                    shutil.rmtree(outcome.folder)
        finally:
            pool.shutdown(cancel_futures=True)
    for mode in modes:
        print(f"{mode}: {summarize([outcome for outcome in outcomes if outcome.job.mode == mode])}")
    has_passed = all(outcome.has_passed for outcome in outcomes)
    if has_passed and not options.keep:
        shutil.rmtree(folder)
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
