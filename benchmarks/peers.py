"""Compare Keepstep with other fault-tolerance systems on the same job and fault schedule.

A GPT with 4.8 million parameters trains on Python's standard library on 3 ranks. Under every system, at the
same steps, rank 1 is killed, rank 0 crashes and rank 2 hangs. A full run finishes within --minutes and writes
the comparison page, which also lists systems that failed twice.

`--only NAME` measures one system and merges it into the --json file. Of several such runs, the one with the
least background load is kept. All figures are relative to plain DDP, so a full run repeats that after every
second system.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks import budgets, peers_page
from benchmarks.comparison import environment
from benchmarks.comparison.figures import Result, attach_adjacent_baselines, figures, result_of
from benchmarks.comparison.runs import SEED, Fault, Run, System
from benchmarks.comparison.schedule import Schedule, Turn, usual_s
from benchmarks.support.common import table, versions
from keepstep.tools.local_job import JobFailed, stoppable

STEPS, QUICK_STEPS = 280, 14
EVERY = (10, 50)  # steps between two checkpoints
TOTAL_MINUTES, QUICK_LIMIT_S = 30.0, 25.0
# On average the faults fall half an interval after a checkpoint, for both intervals, as random faults would.
FAULTS = (
    Fault(step=76, rank=1, signal=signal.SIGKILL),
    Fault(step=105, rank=0, signal=signal.SIGABRT),  # as in a C++ abort, such as NCCL's watchdog
    Fault(step=194, rank=2, signal=signal.SIGSTOP),
)
QUICK_FAULTS = (Fault(step=9, rank=1, signal=signal.SIGKILL),)
JSON = environment.ROOT / "build" / "peers.json"
QUICK = ("plain", "keepstep", "torchft")


def systems() -> list[System]:
    """Return the systems in table order. The first is the baseline."""
    often, rarely = ({"PEERS_SAVE_EVERY": str(steps)} for steps in EVERY)
    # If a rank dies mid-message, two survivors can wait for each other until this timeout expires. NVRx's
    # ranks must also rendezvous within it when they restart.
    with_spare = {"PEERS_TIMEOUT_S": "1", "PEERS_REPLICAS": "3", "PEERS_MODE": "FIXED_WITH_SPARES"}
    shrinking = {"PEERS_TIMEOUT_S": "1", "PEERS_REPLICAS": "2", "PEERS_MODE": "DYNAMIC"}
    in_process = often | {"PEERS_TIMEOUT_S": "2"}
    checkpoint, torchft, ours = "train_checkpoint.py", "train_torchft.py", "train_keepstep.py"
    # fmt: off
    return [
        System(name="plain", title="plain DDP, no faults", script="train_plain.py", faults=False),
        System(name="keepstep", title="Keepstep, a hot spare", script=ours, how="keepstep", spares=1, environment={"PEERS_SPARE": "hot"}),
        System(name="keepstep-warm", title="Keepstep, a warm spare", script=ours, how="keepstep", spares=1, environment={"PEERS_SPARE": "warm"}),
        System(name="keepstep-none", title="Keepstep, no spare", script=ours, how="keepstep", environment={"PEERS_SPARE": "none"}),
        System(name="torchrun", title=f"torchrun, a checkpoint every {EVERY[0]} steps", script=checkpoint, environment=often),
        System(name="torchrun-rarely", title=f"torchrun, a checkpoint every {EVERY[1]} steps", script=checkpoint, environment=rarely),
        System(name="torchft", title="torchft, a computing spare", script=torchft, how="torchft", peer=True, spares=1, environment=with_spare),
        System(name="torchft-shrinking", title="torchft, no spare: continues with fewer ranks", script=torchft, how="torchft", peer=True, environment=shrinking),
        System(name="nvrx", title=f"NVRx in-process restart, a checkpoint every {EVERY[0]} steps", script="train_nvrx.py", how="nvrx", peer=True, spares=len(FAULTS), environment=in_process),
    ]
    # fmt: on


def measure(system: System, steps: int, faults: Sequence[Fault], limit_s: float, log: Path) -> Result:
    """Run one system. If it fails, the result has only a `failure`, and its output is saved to `log`."""
    with tempfile.TemporaryDirectory(prefix="keepstep-peers-", ignore_cleanup_errors=True) as name:
        try:
            with Run(system, steps, Path(name), environment.PYTHON) as run:
                return result_of(system, run.train(faults if system.faults else [], limit_s), steps)
        except JobFailed as error:
            failure = str(error)
        except Exception as error:  # still measure the other systems
            traceback.print_exc()
            failure = f"the benchmark failed: {error!r}"
        log.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(Path(name) / "console.txt", log)
        print(f"output saved to {log}")
        return Result(name=system.name, title=system.title, failure=failure)


def arguments() -> argparse.Namespace:
    names = [system.name for system in systems()]
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--quick", action="store_true", help=f"run {', '.join(QUICK)} with one fault and finish within 50 s"
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", default=JSON, help="output file (default: %(default)s)"
    )
    parser.add_argument(
        "--only", choices=names, action="append", help="measure only this system and keep the rest of FILE"
    )
    parser.add_argument(
        "--minutes", type=float, default=TOTAL_MINUTES, help="time limit (default: %(default)s)"
    )
    parser.add_argument("--page", action="store_true", help="only regenerate the page from FILE")
    return parser.parse_args()


def main(args: argparse.Namespace) -> None:
    steps, faults = (QUICK_STEPS, QUICK_FAULTS) if args.quick else (STEPS, FAULTS)
    plan = {
        "steps": steps,
        "faults": [str(fault) for fault in faults],
        "seed": SEED,
        "peers": environment.pins(),
        "versions": versions(),
    }
    names = args.only or (QUICK if args.quick else [system.name for system in systems()])
    done: dict[str, Result] = {}
    if (args.only or args.page) and args.json.exists():
        file: dict[str, Any] = json.loads(args.json.read_text())
        if args.page or file["plan"] == plan:
            plan, done = file["plan"], {name: Result(**values) for name, values in file["runs"].items()}
        else:
            print(f"{args.json} is from another plan or machine; discarding its results")
    if not args.page:
        ahead = [system.name for system in systems() if system.name in names]
        measure_all(ahead if args.only or args.quick else with_more_plain(ahead), faults, plan, done, args)
    rows = peers_page.rows([done[system.name] for system in systems() if system.name in done])
    print("\n" + table(peers_page.HEADINGS, rows))
    if not args.quick and peers_page.enough(done):
        peers_page.write(done, {system.name: system.title for system in systems()}, plan)
        print(f"\nwritten: {peers_page.PAGE} and {peers_page.CHART}")
    if not args.page:
        budgets.enforce(figures(done), quick=args.quick, benchmark="" if args.only else "peers")


def with_more_plain(names: Sequence[str]) -> list[str]:
    """Repeat the plain run (the first name) after every second system, so that each is adjacent to one."""
    plain, *others = names
    return [plain, *(name for at in range(0, len(others), 2) for name in (*others[at : at + 2], plain))]


def measure_all(
    names: Sequence[str],
    faults: Sequence[Fault],
    plan: dict[str, Any],
    done: dict[str, Result],
    args: argparse.Namespace,
) -> None:
    """Measure the systems in order, and save the results to `done` and the JSON file."""
    by_name = {system.name: system for system in systems()}
    schedule = Schedule(names, args.minutes * 60)
    begun_s, ran = time.monotonic(), list[Result]()
    while turn := schedule.next(time.monotonic() - begun_s, plain_s(done)):
        system = by_name[turn.name]
        left_s = begun_s + args.minutes * 60 - time.monotonic()
        expected_s = turn.ahead * usual_s(plain_s(done))
        print(
            system.title if args.quick else progress_line(turn, system.title, expected_s, left_s), flush=True
        )
        limit_s = QUICK_LIMIT_S if args.quick else turn.limit_s
        if args.quick and system.peer and not environment.ready():
            missing = "its environment is not installed: run once without --quick, or with --only torchft"
            result = Result(name=system.name, title=system.title, failure=missing)
        else:
            log = args.json.with_name(f"peers-{system.name}.txt")
            result = one(system, plan["steps"], faults, limit_s, log)
        print(f"  {result.summary()}", flush=True)
        if result.failure and not args.quick:
            schedule.failed(turn)
        ran.append(result)
        attach_adjacent_baselines(ran)
        plain_runs = [one for one in ran if one.name == system.name == "plain"]
        done[system.name] = (
            median_run(plain_runs) if plain_runs[1:] else better(done.get(system.name), result)
        )
        save(args.json, plan, done)
    for name in schedule.left_out():
        print(f"{by_name[name].title}: skipped, out of time")
        done.setdefault(name, Result(name=name, title=by_name[name].title, failure="no time was left for it"))
    save(args.json, plan, done)


def plain_s(done: dict[str, Result]) -> float:
    """Return the duration of the plain run, or 0 if it has not run yet."""
    return done["plain"].finish_s if "plain" in done else 0.0


def progress_line(turn: Turn, title: str, expected_s: float, left_s: float) -> str:
    """Return a progress line. `expected_s` and `left_s` cover this system and all later ones."""
    again = ", retry" if turn.repeat else ""
    head = f"[{turn.number}/{turn.number + turn.ahead - 1}] {title}{again}: at most {clock(turn.limit_s)}"
    return f"{head}. Remaining: about {clock(min(expected_s, left_s))}, at most {clock(left_s)}"


def clock(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def median_run(runs: Sequence[Result]) -> Result:
    """Return the run with the (lower) median duration, and record the rest in its `other_runs`."""
    in_order = sorted(runs, key=lambda run: (bool(run.failure), run.finish_s))
    through = sum(not run.failure for run in runs)
    kept = in_order[max(0, through - 1) // 2]
    kept.other_runs = [outcome_of(run) for run in in_order if run is not kept]
    return kept


def outcome_of(run: Result) -> str:
    return run.failure or f"{run.finish_s:.1f} s"


def better(before: Result | None, now: Result) -> Result:
    """Return the run to keep out of two of one system, and record the other in its `other_runs`."""
    if before is None:
        return now
    if now.failure or (not before.failure and before.others_share < now.others_share):
        kept, other = before, now
    else:
        kept, other = now, before
    kept.other_runs = [*before.other_runs, *now.other_runs, outcome_of(other)]
    return kept


def one(system: System, steps: int, faults: Sequence[Fault], limit_s: float, log: Path) -> Result:
    """Install the peer environment if the system needs it, then measure the system."""
    if system.peer:
        try:
            environment.prepare()
        except (subprocess.SubprocessError, OSError) as error:
            return Result(name=system.name, title=system.title, failure=f"cannot be installed here: {error}")
    return measure(system, steps, faults, limit_s, log)


def save(path: Path, plan: dict[str, Any], done: dict[str, Result]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    body = {
        "figures": figures(done),
        "seeds": {"faults": SEED},
        "versions": plan["versions"],
        "plan": plan,
        "runs": {name: result.as_dict() for name, result in done.items()},
    }
    path.write_text(json.dumps(body, indent=2) + "\n")


if __name__ == "__main__":
    options = arguments()
    with stoppable():
        main(options)
