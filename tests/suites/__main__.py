"""Run an installed test suite inside Keepstep's jobs, and compare it with torchrun."""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.cuda import hardware
from tests.cuda.stub import build
from tests.prefork.session import use_sitecustomize
from tests.suites import catalog, comparison, isolation
from tests.suites.catalog import Place, Suite, source_of
from tests.suites.comparison import Outcome, Result
from tests.suites.jobs import BrokenJobError, SuiteJob
from tests.support import users
from tests.support.lanes import ROOT
from tests.transparent.harness.servers import prefork_socket


def run_tests(suite: Suite, place: Place, names: list[str], results: dict[str, Result], out: Path) -> None:
    """Run the tests that `results` lacks, in as many jobs as they need."""
    while pending := [name for name in names if name not in results]:
        sources = list(dict.fromkeys(map(source_of, pending)))
        with SuiteJob(suite, place, sources, out).running() as job:
            run_in_job(job, pending, results, out / f"{place}.json")


def run_in_job(job: SuiteJob, names: list[str], results: dict[str, Result], file: Path) -> None:
    while job.is_at_place() and (pending := [name for name in names if name not in results]):
        results |= job.run_batch(pending)
        file.write_text(json.dumps(results, indent=1))


def reference(suite: Suite, only: str, out: Path) -> dict[str, Result]:
    """Return the results under torchrun. Each test runs there once per `out`."""
    listing = out / "tests.json"
    file = out / f"{Place.TORCHRUN}.json"
    stored = json.loads(file.read_text()) if file.exists() else {}
    results = {name: Result(Outcome(outcome), text) for name, (outcome, text) in stored.items()}

    def selected() -> list[str]:
        return [
            name for name in json.loads(listing.read_text()) if suite.includes(name) and re.search(only, name)
        ]

    if not listing.exists():
        with SuiteJob(suite, Place.TORCHRUN, list(suite.minimums), out).running() as job:
            listing.write_text(json.dumps(job.list_tests(), indent=1))
            run_in_job(job, selected(), results, file)
    run_tests(suite, Place.TORCHRUN, selected(), results, out)
    return {name: results[name] for name in selected()}


def compare(suite: Suite, places: list[Place], only: str, out: Path) -> bool:
    """Print what differs in each place, and return whether all is well."""
    expected = reference(suite, only, out)
    names = comparison.passed(expected)
    problems = [] if only else comparison.shortfalls(suite, expected)
    if not report(Place.TORCHRUN, expected, problems if names else ["no selected test has passed"]):
        return False
    is_well = True
    for place in places:
        results: dict[str, Result] = {}
        run_tests(suite, place, [name for name in names if catalog.runs_in(place, name)], results, out)
        problems = comparison.differences(place, results, catalog.ACCEPTED)
        if not only and not suite.only:
            problems += comparison.outdated(place, results, catalog.ACCEPTED)
        is_well &= report(place, results, problems if results else ["no selected test runs here"])
    return is_well


def report(place: Place, results: dict[str, Result], problems: list[str]) -> bool:
    for problem in problems:
        print(f"{place}: {problem}")
    counts = Counter(result.outcome for result in results.values())
    totals = ", ".join(f"{counts[outcome]} {outcome}" for outcome in Outcome)
    print(f"{place}: {totals}; {len(problems)} problems", flush=True)
    return not problems


def set_environment(suite: Suite) -> None:
    os.environ.update(
        PYTHONPATH=os.pathsep.join([str(ROOT), str(catalog.CPYTHON_TESTS)]),
        OMP_NUM_THREADS="1",
        GLOO_SOCKET_IFNAME="lo",
        HF_HUB_OFFLINE="1",
        BACKEND=suite.backend,
        ACCELERATE_USE_CPU=str(suite.backend == "gloo"),
    )
    if suite.backend == "gloo":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    # The prefork servers of a pytest session are outside the network namespace.
    for name in ("TEST_PREFORK_SOCKET", "KEEPSTEP_PRELOAD", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)
    use_sitecustomize()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites", description=__doc__)
    parser.add_argument("suite", choices=catalog.SUITES)
    parser.add_argument(
        "--place", type=Place, choices=Place, action="append", help="repeatable (default: all of the suite's)"
    )
    parser.add_argument(
        "--only", default="", metavar="REGEX", help="run the tests whose names contain a match"
    )
    parser.add_argument(
        "--out", type=Path, help="for logs and results; torchrun's are reused (default: temporary)"
    )
    options = parser.parse_args()
    suite = catalog.SUITES[options.suite]
    places = [place for place in options.place or suite.places if place is not Place.TORCHRUN]
    if not set(places) <= set(suite.places):
        parser.error(f"the places of {options.suite} are: {', '.join(suite.places)}")
    if reason := suite.why_unavailable():
        parser.error(reason)

    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running job is ended
    isolation.leave_network()
    out = (options.out / options.suite if options.out else Path(tempfile.mkdtemp(prefix="suites-"))).resolve()
    messages = out / "nccl"
    messages.mkdir(parents=True, exist_ok=True)
    print(f"Logs and results: {out}", flush=True)
    users.give_to_user(messages)
    for folder in (ROOT / "keepstep", ROOT / "tests", catalog.CPYTHON_TESTS):
        users.share_bytecode(folder)
    set_environment(suite)
    if suite.backend == "nccl" and hardware.uses_stub():
        os.environ.update(build.environment(messages))
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    with isolation.ordinary_user(out):
        if os.environ.get("KEEPSTEP_TEST_PRELOAD") != "0":
            os.environ.update(TEST_PREFORK_SOCKET=prefork_socket(suite.preload), KEEPSTEP_PRELOAD="torch")
        try:
            is_well = compare(suite, places, options.only, out)
        except BrokenJobError as error:
            sys.exit(str(error))
    if violations := build.take_violations(messages):
        sys.exit("\n".join(violations))
    return 0 if is_well else 1


if __name__ == "__main__":
    sys.exit(main())
