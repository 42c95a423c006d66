"""Try a script by hand: `python -m tests.transparent.run [OPTIONS] SCRIPT [OPTIONS] [-- ARGUMENTS]`."""

from __future__ import annotations

import argparse
import shlex
import shutil
import sys
import tempfile
import time
from pathlib import Path

from keepstep.tools.local_job import stoppable
from tests.transparent.harness import (
    STEP,
    JobDescription,
    Kill,
    assert_equivalent,
    random_kills,
    run_baseline,
    run_protected,
)


def parse_kill(text: str) -> Kill:
    step, ranks, at = (*text.split(":"), "", "")[:3]
    return Kill(int(step or 0), ranks=tuple(map(int, (ranks or "1").split(","))), at=at or STEP)


def parse(words: list[str]) -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("script", help="a path, or a name in tests/transparent/scripts")
    add("--kills", type=int, default=0, help="number of random kills")
    add(
        "--kill",
        type=parse_kill,
        action="append",
        default=[],
        help="STEP[:RANKS[:PLACE]], such as 7:0,1:saving",
    )
    add("--seed", type=int, default=0)
    add("--ranks", type=int, default=2)
    add("--spares", type=int, default=1)
    add("--nodes", type=int, default=1)
    add("--preload", default="", help="comma-separated modules to import once")
    add("--fresh", action="store_true", help="start a new interpreter for each worker")
    add("--options", default="", help="more flags for keepstep run")
    add("--volatile", action="append", default=[], help="pattern of files whose content may differ")
    add("--ignored", action="append", default=[], help="pattern of files that are not compared")
    add(
        "--timeout",
        type=float,
        default=JobDescription.__dataclass_fields__["timeout_s"].default,
        help="seconds per run",
    )
    add("--baseline-only", action="store_true")
    add("--keep", action="store_true", help="keep the directory after a success too")
    end = words.index("--") if "--" in words else len(words)
    return parser.parse_args(words[:end]), words[end + 1 :]


def main() -> int:
    options, arguments = parse(sys.argv[1:])
    job = JobDescription(
        Path(options.script).absolute() if Path(options.script).exists() else options.script,
        arguments,
        ranks=options.ranks,
        spares=options.spares,
        nodes=options.nodes,
        preload=None if options.fresh else [name for name in options.preload.split(",") if name],
        options=shlex.split(options.options),
        volatile=options.volatile,
        ignored=options.ignored,
        timeout_s=options.timeout,
    )
    folder, start_s = Path(tempfile.mkdtemp(prefix="transparent-")), time.monotonic()
    print(f"directory: {folder}", flush=True)
    try:
        baseline = run_baseline(folder / "baseline", job)
        steps = len(baseline.weights(0, STEP))
        print(f"baseline: {steps} steps, {len(baseline.files())} files, {time.monotonic() - start_s:.1f} s")
        if not options.baseline_only:
            plan = options.kill
            if options.kills:
                plan += random_kills(options.kills, steps=steps, ranks=job.ranks, seed=options.seed)
            outcome = run_protected(folder / "protected", job, plan, seed=options.seed)
            assert_equivalent(baseline, outcome)
            times = ", ".join(f"{seconds:.2f}" for seconds in outcome.recovery_times_s())
            print(f"identical after {len(outcome.kills)} kills; recoveries took [{times}] s")
    except AssertionError as error:
        print(error)
        return 1
    if not options.keep:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    with stoppable():
        sys.exit(main())
