"""Drop a guard, an operand, a call or an assignment in a copy of the source, and see whether a unit test fails."""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import queue
import random
import signal
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from tests.mutation.mutants import Mutant, MutationError, changed_mutants, git, named_mutants
from tests.mutation.relevance import Relevance
from tests.mutation.trial import Outcome, TrialResult, try_mutant
from tests.mutation.workspace import Workspace
from tests.support.lanes import ROOT


def main(arguments: Sequence[str], root: Path = ROOT) -> int:
    """Return the exit code, which is 0 even if mutants survive: some do not change what the code does."""
    options = _parser().parse_args(arguments)
    try:
        plan = _choose_tests(root, _choose_mutants(root, options), options)
        if options.list:
            for mutant, files in plan.items():
                _show(mutant.name, mutant.describe(), *files)
        else:
            _run(root, plan, options)
    except MutationError as error:
        sys.stderr.write(f"error: {error}\n")
        return 2
    except KeyboardInterrupt:
        return 130
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    add = parser.add_argument
    add(
        "mutants", nargs="*", metavar="MUTANT", help="instead of a sample: a reported name, FILE:LINE or FILE"
    )
    add("--since", default="HEAD", metavar="COMMIT", help="sample the lines changed since (default: HEAD)")
    add("--count", type=_positive, default=30, help="the size of the sample (default: 30)")
    add("--seed", type=int, default=0, help="the seed of the sample (default: 0)")
    add("--files", type=_positive, default=12, help="how many of the nearest test files to run (default: 12)")
    add("--slow-files", type=_positive, default=2, help="how many of them run their slow tests (default: 2)")
    add("--tests", nargs="+", metavar="PATH", help="run these files or folders instead of the nearest")
    add("--timeout", type=_positive, default=180, metavar="SECONDS", help="for each test (default: 180)")
    add("--processes", type=_positive, default=2, help="how many mutants to try at once (default: 2)")
    add("--list", action="store_true", help="show the mutants and their test files, and run nothing")
    return parser


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def _choose_mutants(root: Path, options: argparse.Namespace) -> list[Mutant]:
    if options.mutants:
        return [mutant for name in options.mutants for mutant in named_mutants(root, name)]
    mutants = changed_mutants(root, options.since)
    if not mutants:
        raise MutationError(f"nothing to mutate has changed since {options.since}: choose an earlier commit")
    random.Random(options.seed).shuffle(mutants)
    sample = mutants[: options.count]
    version = git(root, "describe", "--always", "--dirty").strip()
    _show(
        f"{len(sample)} of {len(mutants)} mutants between {options.since} and {version}, seed {options.seed}"
    )
    return sample


def _choose_tests(root: Path, mutants: list[Mutant], options: argparse.Namespace) -> dict[Mutant, list[str]]:
    if options.tests:
        # An absolute path would name the checkout's tests instead of the copy's.
        paths = [os.path.relpath(root / path, root) for path in options.tests]
        for path in paths:
            if not path.startswith("tests/") or not (root / path).exists():
                raise MutationError(f"--tests: {path!r} is not a file or folder under tests/")
        return dict.fromkeys(mutants, paths)
    relevance = Relevance(root)
    return {mutant: relevance.nearest_first(mutant)[: options.files] for mutant in mutants}


def _run(root: Path, plan: dict[Mutant, list[str]], options: argparse.Namespace) -> None:
    idle: queue.SimpleQueue[Workspace] = queue.SimpleQueue()
    cancelled = threading.Event()
    counts: Counter[Outcome] = Counter()
    slow_files = len(options.tests) if options.tests else options.slow_files

    def try_in_idle_workspace(mutant: Mutant) -> TrialResult:
        workspace = idle.get()
        try:
            return try_mutant(workspace, mutant, plan[mutant])
        finally:
            idle.put(workspace)

    with contextlib.ExitStack() as stack:
        for _ in range(min(options.processes, len(plan))):
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="mutant-"))
            idle.put(
                Workspace(root, Path(folder), cancelled, timeout_s=options.timeout, slow_files=slow_files)
            )
        pool = ThreadPoolExecutor(idle.qsize())
        stack.callback(pool.shutdown, cancel_futures=True)
        stack.callback(cancelled.set)
        trials = {pool.submit(try_in_idle_workspace, mutant): mutant for mutant in plan}
        for trial in as_completed(trials):
            mutant = trials[trial]
            result = trial.result()
            counts[result.outcome] += 1
            _show(
                f"[{counts.total()}/{len(plan)}] {result.outcome}: {mutant.name}",
                mutant.describe(),
                result.evidence,
                *(f"failed for another reason: {test}" for test in result.unreliable),
            )
    _show(", ".join(f"{counts[outcome]} {outcome}" for outcome in Outcome))


def _show(heading: str, *details: str) -> None:
    sys.stdout.write("\n    ".join([heading, *details]) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    gc.disable()  # collections would scan the syntax trees again and again
    # The tests have their own sessions, so only this process can end them.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
