"""Keepstep beside what else survives a failure: one job, one schedule of faults, one clock.

A GPT of 4.8 million parameters learns Python's standard library on 3 ranks, and is harmed at the same steps under
every system: rank 1 is killed, rank 0 crashes, rank 2 hangs. A whole run ends within --minutes and writes
docs/comparison.md; what does not get through is said there, after a second try. `--only NAME` measures one system and
merges it into the file of --json; of several such runs that one counts during which other programs had least of the
machine. Everything is divided by the plain run, so a whole run does that after every second system.
"""

from __future__ import annotations

import argparse
import json
import shutil
import signal
import subprocess
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import budgets
import peers_environment
import peers_page
from common import table, versions
from peers_figures import Result, figures, look_beside, result_of
from peers_runs import SEED, Fault, Run, System
from peers_schedule import Schedule, Turn, usual_s

from keepstep.tools.local_job import JobFailed, stoppable

STEPS, QUICK_STEPS = 280, 14
EVERY = (10, 50)  # steps between two checkpoints
TOTAL_MINUTES, QUICK_LIMIT_S = 30.0, 25.0
# On average half an interval after a checkpoint, for both intervals: what a random moment would cost.
FAULTS = (
    Fault(step=76, rank=1, signal=signal.SIGKILL),
    Fault(step=105, rank=0, signal=signal.SIGABRT),  # how C++ gives up, NCCL's watchdog for one
    Fault(step=194, rank=2, signal=signal.SIGSTOP),
)
QUICK_FAULTS = (Fault(step=9, rank=1, signal=signal.SIGKILL),)
JSON = peers_environment.ROOT / "build" / "peers.json"
QUICK = ("plain", "keepstep", "torchft")


def systems() -> list[System]:
    """In the order of the table. The first is what the others are compared with."""
    often, rarely = ({"PEERS_SAVE_EVERY": str(steps)} for steps in EVERY)
    # Two survivors may wait for each other when a third dies in mid-message: this timeout is then what frees them.
    # NVRx's ranks also have to meet within it when they start again.
    with_spare = {"PEERS_TIMEOUT_S": "1", "PEERS_REPLICAS": "3", "PEERS_MODE": "FIXED_WITH_SPARES"}
    shrinking = {"PEERS_TIMEOUT_S": "1", "PEERS_REPLICAS": "2", "PEERS_MODE": "DYNAMIC"}
    in_process = often | {"PEERS_TIMEOUT_S": "2"}
    checkpoint, torchft, ours = "peers_checkpoint.py", "peers_torchft.py", "peers_keepstep.py"
    # fmt: off
    return [
        System(name="plain", title="plain DDP, no faults", script="peers_plain.py", faults=False),
        System(name="keepstep", title="Keepstep, a hot spare", script=ours, how="keepstep", spares=1, environment={"PEERS_SPARE": "hot"}),
        System(name="keepstep-warm", title="Keepstep, a warm spare", script=ours, how="keepstep", spares=1, environment={"PEERS_SPARE": "warm"}),
        System(name="keepstep-none", title="Keepstep, no spare", script=ours, how="keepstep", environment={"PEERS_SPARE": "none"}),
        System(name="torchrun", title=f"torchrun, a checkpoint every {EVERY[0]} steps", script=checkpoint, environment=often),
        System(name="torchrun-rarely", title=f"torchrun, a checkpoint every {EVERY[1]} steps", script=checkpoint, environment=rarely),
        System(name="torchft", title="torchft, a computing spare", script=torchft, how="torchft", peer=True, spares=1, environment=with_spare),
        System(name="torchft-shrinking", title="torchft, no spare: goes on with fewer", script=torchft, how="torchft", peer=True, environment=shrinking),
        System(name="nvrx", title=f"NVRx in-process restart, a checkpoint every {EVERY[0]} steps", script="peers_nvrx.py", how="nvrx", peer=True, spares=len(FAULTS), environment=in_process),
    ]
    # fmt: on


def measure(system: System, steps: int, faults: Sequence[Fault], limit_s: float, log: Path) -> Result:
    """One run. A system that does not get through has a `failure` and no figures; its output is then in `log`."""
    with tempfile.TemporaryDirectory(prefix="keepstep-peers-", ignore_cleanup_errors=True) as name:
        try:
            with Run(system, steps, Path(name), peers_environment.PYTHON) as run:
                return result_of(system, run.train(faults if system.faults else [], limit_s), steps)
        except JobFailed as error:
            failure = str(error)
        except Exception as error:  # whatever it is, the other systems are still to be measured
            traceback.print_exc()
            failure = f"the benchmark failed: {error!r}"
        log.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(Path(name) / "console.txt", log)
        print(f"its output: {log}")
        return Result(name=system.name, title=system.title, failure=failure)


def arguments() -> argparse.Namespace:
    names = [system.name for system in systems()]
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument(
        "--quick", action="store_true", help=f"{', '.join(QUICK)} with one fault: ends within 50 s"
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", default=JSON, help="write the figures there (%(default)s)"
    )
    parser.add_argument(
        "--only", choices=names, action="append", help="measure this one and keep the rest of FILE"
    )
    parser.add_argument(
        "--minutes", type=float, default=TOTAL_MINUTES, help="end within that time (%(default)s)"
    )
    parser.add_argument("--page", action="store_true", help="measure nothing: write the page from FILE again")
    return parser.parse_args()


def main(chosen: argparse.Namespace) -> None:
    steps, faults = (QUICK_STEPS, QUICK_FAULTS) if chosen.quick else (STEPS, FAULTS)
    plan = {
        "steps": steps,
        "faults": [str(fault) for fault in faults],
        "seed": SEED,
        "peers": peers_environment.pins(),
        "versions": versions(),
    }
    names = chosen.only or (QUICK if chosen.quick else [system.name for system in systems()])
    done: dict[str, Result] = {}
    if (chosen.only or chosen.page) and chosen.json.exists():
        file: dict[str, Any] = json.loads(chosen.json.read_text())
        if chosen.page or file["plan"] == plan:
            plan, done = file["plan"], {name: Result(**values) for name, values in file["runs"].items()}
        else:
            print(f"{chosen.json} is of another plan or machine: only what is measured now is kept")
    if not chosen.page:
        ahead = [system.name for system in systems() if system.name in names]
        measure_all(
            ahead if chosen.only or chosen.quick else with_more_plain(ahead), faults, plan, done, chosen
        )
    rows = peers_page.rows([done[system.name] for system in systems() if system.name in done])
    print("\n" + table(peers_page.HEADINGS, rows))
    if not chosen.quick and peers_page.enough(done):
        peers_page.write(done, {system.name: system.title for system in systems()}, plan)
        print(f"\nwritten: {peers_page.PAGE} and {peers_page.CHART}")
    if not chosen.page:
        budgets.hold(figures(done), quick=chosen.quick, benchmark="" if chosen.only else "peers")


def with_more_plain(names: Sequence[str]) -> list[str]:
    """The plain run, which stands first, after every second system as well: each has one just before or after it."""
    plain, *others = names
    return [plain, *(name for at in range(0, len(others), 2) for name in (*others[at : at + 2], plain))]


def measure_all(
    names: Sequence[str],
    faults: Sequence[Fault],
    plan: dict[str, Any],
    done: dict[str, Result],
    chosen: argparse.Namespace,
) -> None:
    """Fills `done` and its file, one system after the other."""
    by_name = {system.name: system for system in systems()}
    schedule = Schedule(names, chosen.minutes * 60)
    begun_s, ran = time.monotonic(), list[Result]()
    while turn := schedule.next(time.monotonic() - begun_s, plain_s(done)):
        system = by_name[turn.name]
        left_s = begun_s + chosen.minutes * 60 - time.monotonic()
        expected_s = turn.ahead * usual_s(plain_s(done))
        print(
            system.title if chosen.quick else announcement(turn, system.title, expected_s, left_s), flush=True
        )
        limit_s = QUICK_LIMIT_S if chosen.quick else turn.limit_s
        if chosen.quick and system.peer and not peers_environment.ready():
            missing = "its environment is not there yet: run once without --quick, or with --only torchft"
            result = Result(name=system.name, title=system.title, failure=missing)
        else:
            log = chosen.json.with_name(f"peers-{system.name}.txt")
            result = one(system, plan["steps"], faults, limit_s, log)
        print(f"  {result.summary()}", flush=True)
        if result.failure and not chosen.quick:
            schedule.failed(turn)
        ran.append(result)
        look_beside(ran)
        plain_runs = [one for one in ran if one.name == system.name == "plain"]
        done[system.name] = middle(plain_runs) if plain_runs[1:] else better(done.get(system.name), result)
        save(chosen.json, plan, done)
    for name in schedule.left_out():
        print(f"{by_name[name].title}: no time is left for it")
        done.setdefault(name, Result(name=name, title=by_name[name].title, failure="no time was left for it"))
    save(chosen.json, plan, done)


def plain_s(done: dict[str, Result]) -> float:
    """The plain run's time to finish, 0 while it is unknown."""
    return done["plain"].finish_s if "plain" in done else 0.0


def announcement(turn: Turn, title: str, expected_s: float, left_s: float) -> str:
    """`expected_s` and `left_s`: for this system and all that follow."""
    again = ", another try" if turn.repeat else ""
    head = f"[{turn.number}/{turn.number + turn.ahead - 1}] {title}{again}: at most {clock(turn.limit_s)}"
    return f"{head}. To the end about {clock(min(expected_s, left_s))}, at most {clock(left_s)}"


def clock(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def middle(runs: Sequence[Result]) -> Result:
    """The run whose time to finish is the median; of two the sooner one. It remembers the others."""
    in_order = sorted(runs, key=lambda run: (bool(run.failure), run.finish_s))
    through = sum(not run.failure for run in runs)
    chosen = in_order[max(0, through - 1) // 2]
    chosen.other_runs = [outcome_of(run) for run in in_order if run is not chosen]
    return chosen


def outcome_of(run: Result) -> str:
    return run.failure or f"{run.finish_s:.1f} s"


def better(before: Result | None, now: Result) -> Result:
    """Of two runs of one system the one that counts, which remembers what the other came to."""
    if before is None:
        return now
    if now.failure or (not before.failure and before.others_share < now.others_share):
        kept, other = before, now
    else:
        kept, other = now, before
    kept.other_runs = [*before.other_runs, *now.other_runs, outcome_of(other)]
    return kept


def one(system: System, steps: int, faults: Sequence[Fault], limit_s: float, log: Path) -> Result:
    """`measure`, unless what the peers need cannot be had."""
    if system.peer:
        try:
            peers_environment.prepare()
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
