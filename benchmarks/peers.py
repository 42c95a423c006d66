"""Compare Keepstep with other fault-tolerance systems on the same job and fault schedule.

A GPT with 4.8 million parameters trains on Python's standard library on 3 ranks. Under every system, at the
same steps, rank 1 is killed, rank 0 crashes and rank 2 hangs. Each system has one configuration
(comparison/systems.py) and runs once in each of three rounds. Its ratios are to the plain DDP run of the same
round. No run is repeated or discarded.

`make bench-peers` runs both workloads under a Python that all systems support.
A full run takes about 45 minutes and writes the comparison page. The --json file is saved after every run.
With --long-steps, a second workload with steps of about a second runs instead: the default mode, torchft and NVRx.
That takes about 20 minutes, and writes a page of its own.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks import budgets, peers_page
from benchmarks.comparison import environment
from benchmarks.comparison.figures import Result, figures, result_of
from benchmarks.comparison.runs import SEED, Fault, Run, System
from benchmarks.comparison.systems import FAULTS, LONG_FAULTS, LONG_SYSTEMS, SYSTEMS
from benchmarks.support.common import commit, schedule_equally, table, versions
from keepstep.tools.local_job import JobFailed, stoppable

BUILD = environment.ROOT / "build"
STALL_LIMIT_S = 120.0  # a run without a new step for this long has failed


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The runs of a benchmark. `names` are the systems besides the plain run."""

    steps: int
    faults: tuple[Fault, ...]
    rounds: int
    names: tuple[str, ...]
    systems: tuple[System, ...] = SYSTEMS

    def order(self) -> list[tuple[int, str]]:
        """Return the round and system of each run.

        The machine's speed drifts, so the plain run is in the middle of its round and the others rotate.
        """
        found = []
        for number in range(self.rounds):
            first = number * len(self.names) // self.rounds
            names = [*self.names[first:], *self.names[:first]]
            names.insert(len(names) // 2, "plain")
            found += [(number + 1, name) for name in names]
        return found

    def description(self) -> dict[str, Any]:
        """Return what must be equal for the runs of two benchmarks to be combined."""
        return {
            "steps": self.steps,
            "rounds": self.rounds,
            "faults": [str(fault) for fault in self.faults],
            "seed": SEED,
            "peers": environment.pins(),
        }


FULL = Plan(steps=280, faults=FAULTS, rounds=3, names=tuple(system.name for system in SYSTEMS[1:]))
LONG = Plan(
    steps=50,
    faults=LONG_FAULTS,
    rounds=3,
    names=tuple(system.name for system in LONG_SYSTEMS[1:]),
    systems=LONG_SYSTEMS,
)
QUICK = Plan(
    steps=12, faults=(Fault(step=8, rank=1, signal=signal.SIGKILL),), rounds=1, names=("keepstep", "torchft")
)
LONG_QUICK = replace(QUICK, names=("keepstep-transparent",), systems=LONG_SYSTEMS)


@dataclass(slots=True)
class Results:
    """The contents of the JSON file. `not_run` has the reason for each system that could not be started."""

    plan: dict[str, Any]
    runs: list[Result] = field(default_factory=list)
    not_run: dict[str, str] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Results:
        try:
            body = json.loads(path.read_text())
            for values in body["runs"]:
                # The default of a field would pass for a measurement.
                if missing := [expected.name for expected in fields(Result) if expected.name not in values]:
                    raise SystemExit(f"{path} lacks {', '.join(missing)}: run the benchmark again")
            return cls(body["plan"], [Result(**values) for values in body["runs"]], body["not_run"])
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise SystemExit(f"{path} has no results of this benchmark: {error}") from error

    def save(self, path: Path) -> None:
        """Replace the file atomically."""
        body = {
            "figures": figures(self.runs),
            "not_run": self.not_run,
            "seeds": {"faults": SEED},
            "versions": self.plan["versions"],
            "plan": self.plan,
            "runs": [asdict(run) for run in self.runs],
        }
        draft = path.with_name(f"{path.name}.new")
        draft.write_text(json.dumps(body, indent=2) + "\n")
        draft.rename(path)


def measure(system: System, plan: Plan, log: Path) -> Result:
    """Run one system and save its output to `log`. If it fails, the result has only a `failure`."""
    faults = plan.faults if system.faults else ()
    with tempfile.TemporaryDirectory(prefix="keepstep-peers-", ignore_cleanup_errors=True) as name:
        run = Run(system, plan.steps, Path(name), environment.PYTHON)
        try:
            with run:
                return result_of(system, run.train(faults, STALL_LIMIT_S), plan.steps, faults)
        except JobFailed as error:
            failure = str(error)
        except Exception as error:  # still measure the other systems
            traceback.print_exc()
            failure = f"the benchmark failed: {error!r}"
        finally:
            shutil.copyfile(Path(name) / "console.txt", log)
    return Result(name=system.name, title=system.title, failure=failure)


def missing_environment(*, install: bool) -> str:
    """Return why the peers' environment cannot be used, or "" if it can."""
    if environment.ready():
        return ""
    if not install:
        return "its environment is not installed; run `make bench-peers`"
    if reason := environment.why_unsupported():
        return reason
    try:
        environment.prepare()
    except (subprocess.SubprocessError, OSError) as error:
        return f"its environment could not be installed: {error}"
    return ""


def measure_all(plan: Plan, results: Results, path: Path, *, install: bool) -> None:
    """Make the runs that `results` lacks, and save it to `path` after each."""
    systems = {system.name: system for system in plan.systems}
    peers = [name for name in plan.names if systems[name].peer]
    reason = missing_environment(install=install) if peers else ""
    results.not_run = dict.fromkeys(peers, reason) if reason else {}
    logs = path.with_name(f"{path.stem}-logs")
    logs.mkdir(parents=True, exist_ok=True)
    results.save(path)
    done = {(run.round, run.name) for run in results.runs}
    ahead = [turn for turn in plan.order() if turn not in done and turn[1] not in results.not_run]
    for line in not_run_lines(results):
        print(line, flush=True)
    for at, (number, name) in enumerate(ahead, start=1):
        print(f"[{at}/{len(ahead)}] round {number}: {systems[name].title}", flush=True)
        log = logs / f"{name}-{number}.txt"
        result = replace(measure(systems[name], plan, log), round=number, commit=commit())
        print(f"  {result.summary()}" + (f"; see {log}" if result.failure else ""), flush=True)
        results.runs.append(result)
        results.save(path)


def not_run_lines(results: Results) -> list[str]:
    return [f"NOT RUN: {name}: {reason}" for name, reason in results.not_run.items()]


def arguments(argv: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--quick",
        action="store_true",
        help="one short round of plain DDP, Keepstep and torchft, with one kill",
    )
    parser.add_argument(
        "--long-steps", action="store_true", help="run the workload with steps of about a second"
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="results (default: build/peers[-long][-quick].json)"
    )
    parser.add_argument(
        "--only", choices=FULL.names, action="append", help="run only this system and plain DDP; repeatable"
    )
    action = parser.add_mutually_exclusive_group()
    action.add_argument("--resume", action="store_true", help="keep the runs in FILE and make the others")
    action.add_argument("--page", action="store_true", help="only write the page from FILE")
    action.add_argument("--install", action="store_true", help="only install the other systems")
    args = parser.parse_args(argv)
    if args.long_steps and not set(args.only or ()) <= set(LONG.names):
        parser.error(f"with --long-steps, --only takes one of {', '.join(LONG.names)}")
    args.benchmark = "peers-long" if args.long_steps else "peers"
    args.json = args.json or BUILD / f"{args.benchmark}{'-quick' if args.quick else ''}.json"
    return args


def main(args: argparse.Namespace) -> None:
    if args.install:
        if reason := missing_environment(install=True):
            raise SystemExit(f"cannot install the other systems: {reason}")
        return
    full, quick = (LONG, LONG_QUICK) if args.long_steps else (FULL, QUICK)
    plan = quick if args.quick else full
    plan = replace(plan, names=tuple(dict.fromkeys(args.only or plan.names)))
    if args.resume or args.page:
        results = Results.load(args.json)
        if any(results.plan.get(key) != value for key, value in plan.description().items()):
            raise SystemExit(f"{args.json} is from other steps, faults or versions: run the benchmark again")
    else:
        results = Results(plan.description() | {"versions": versions()})
    if not args.page:
        measure_all(plan, results, args.json, install=not args.quick)
    for headings, rows in peers_page.tables(results.runs, plan.systems).values():
        print("\n" + table(headings, rows))
    failed = [f"FAILED: {run.name}, round {run.round}: {run.failure}" for run in results.runs if run.failure]
    for line in (*failed, *not_run_lines(results)):
        print(line)
    whole = not args.quick and not args.only
    if whole and args.long_steps:
        peers_page.write_long_steps(results.runs, results.not_run, results.plan)
        print(f"\nwritten: {peers_page.LONG_PAGE}")
    elif whole:
        peers_page.write(results.runs, results.not_run, results.plan)
        print(f"\nwritten: {peers_page.PAGE} and {peers_page.CHART}")
    if not args.page:
        budgets.enforce(args.benchmark, figures(results.runs), quick=args.quick, partial=not whole)


if __name__ == "__main__":
    options = arguments()
    schedule_equally()
    with stoppable():
        main(options)
