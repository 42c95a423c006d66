"""Command-line options, tables and JSON output shared by all benchmarks."""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from benchmarks import budgets
from keepstep.tools.local_job import stoppable

ROOT = Path(__file__).resolve().parents[2]
MEASURED_CODE = ("keepstep", "benchmarks/*.py")  # not the pages that benchmarks write


@dataclass(frozen=True, slots=True)
class Options:
    """Parsed options. `json` is the output file, or None to only print. `benchmark` is the script's name."""

    quick: bool
    json: Path | None
    benchmark: str


def start(main: Callable[[Options], None], description: str | None) -> None:
    """Run a benchmark, and stop its child processes if it receives a termination signal."""
    options = parse_options(description)
    with stoppable():
        main(options)


def parse_options(
    description: str | None,
    argv: Sequence[str] | None = None,
    *,
    parents: Sequence[argparse.ArgumentParser] = (),
    namespace: argparse.Namespace | None = None,
) -> Options:
    """Read --quick and --json, and the options of `parents` into `namespace`.

    The first line of `description` is the help text.
    """
    parser = argparse.ArgumentParser(description=(description or "").partition("\n")[0], parents=parents)
    parser.add_argument("--quick", action="store_true", help="run fewer repeats")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    parsed = parser.parse_args(argv, namespace or argparse.Namespace())
    return Options(parsed.quick, parsed.json, Path(parser.prog).stem)


def schedule_equally() -> None:
    """Run this process and everything that it starts under SCHED_BATCH.

    Keepstep gives that policy to gloo's threads, which shortens steps on busy cores. Any job can do the same,
    so a comparison gives it to every thread of every system.
    """
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def table(headings: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    """Format a table with the first column left-aligned and floats to four significant digits."""
    lines = [[_cell(value) for value in row] for row in (headings, *rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headings))]
    lines.insert(1, ["-" * width for width in widths])
    return "\n".join(
        "  ".join(
            cell.rjust(width) if column else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(line, widths, strict=True))
        ).rstrip()
        for line in lines
    )


def processor() -> str:
    """Return the CPU model name."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def commit() -> str:
    """Return the checked-out commit, followed by "-dirty" if the measured code differs from it."""

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(ROOT), *arguments]
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL, timeout=60).strip()

    try:
        changed = git("status", "--porcelain", "--", *MEASURED_CODE)
        return git("rev-parse", "--short", "HEAD") + ("-dirty" if changed else "")
    except (OSError, subprocess.SubprocessError):  # not a clone, or no git
        return "unknown"


def versions(*packages: str) -> dict[str, str]:
    """Return the machine, the commit and the versions of Python, Keepstep, torch and `packages`."""
    found = {"python": platform.python_version(), "system": platform.platform(), "cores": str(os.cpu_count())}
    found |= {
        "commit": commit(),
        "processor": processor(),
        "memory": f"{os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE') / 1e9:.0f} GB",
    }
    for package in ("keepstep", "torch", *packages):
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            found[package] = "not installed"
    return found


def write_json(
    options: Options,
    figures: Mapping[str, float],
    seeds: Mapping[str, int] | None = None,
    packages: Sequence[str] = (),
    machine: Mapping[str, str] | None = None,
) -> None:
    """Write the figures, seeds and versions to the --json file, if any. `machine` adds to the versions."""
    if options.json is not None:
        found = versions(*packages) | dict(machine or {})
        body = {"figures": dict(figures), "seeds": dict(seeds or {}), "versions": found}
        options.json.parent.mkdir(parents=True, exist_ok=True)
        options.json.write_text(json.dumps(body, indent=2, sort_keys=True) + "\n")


def write_results(
    options: Options,
    figures: Mapping[str, float],
    seeds: Mapping[str, int] | None = None,
    packages: Sequence[str] = (),
    *,
    partial: bool = False,
) -> None:
    """Write the figures, seeds and versions to the --json file, if any, then check the budgets.

    Raises SystemExit if a figure of a full run is incorrect, has regressed or is missing. None is required if
    the run was `partial`.
    """
    write_json(options, figures, seeds, packages)
    budgets.enforce(options.benchmark, figures, quick=options.quick, partial=partial)


def _cell(value: Any) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
