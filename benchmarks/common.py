"""What every benchmark shares: its two options, its table, its JSON file, its budgets."""

from __future__ import annotations

import argparse
import json
import os
import platform
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

import budgets

from keepstep.tools.local_job import stoppable


@dataclass(frozen=True, slots=True)
class Options:
    """`quick`: end within 50 s. `json`: where the figures go; None: they are only printed. `benchmark`: whose they are."""

    quick: bool
    json: Path | None
    benchmark: str


def start(main: Callable[[Options], None], description: str | None) -> None:
    """Run a benchmark; when it is stopped by a signal, nothing that it started goes on."""
    chosen = options(description)
    with stoppable():
        main(chosen)


def options(description: str | None, argv: Sequence[str] | None = None) -> Options:
    """Read --quick and --json; the first line of `description` is the help text."""
    parser = argparse.ArgumentParser(description=(description or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="fewer repeats: ends within 50 s")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures there")
    parsed = parser.parse_args(argv)
    return Options(parsed.quick, parsed.json, Path(parser.prog).stem)


def table(headings: Sequence[str], rows: Sequence[Sequence[Any]]) -> str:
    """Aligned text: the first column to the left, the others to the right; floats in four digits."""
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
    """As the kernel names it."""
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def versions(*packages: str) -> dict[str, str]:
    """What the figures were measured with: Python, the machine, torch and further packages."""
    found = {"python": platform.python_version(), "system": platform.platform(), "cores": str(os.cpu_count())}
    found |= {
        "processor": processor(),
        "memory": f"{os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE') / 1e9:.0f} GB",
    }
    for package in ("keepstep", "torch", *packages):
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            found[package] = "not installed"
    return found


def conclude(
    chosen: Options,
    figures: Mapping[str, float],
    seeds: Mapping[str, int] | None = None,
    packages: Sequence[str] = (),
) -> None:
    """Write {"figures", "seeds", "versions"} to the file that was asked for, if any; then hold them to their budgets.

    Raises SystemExit when a whole run missed one, or lacks a figure.
    """
    if chosen.json is not None:
        body = {"figures": dict(figures), "seeds": dict(seeds or {}), "versions": versions(*packages)}
        chosen.json.write_text(json.dumps(body, indent=2, sort_keys=True) + "\n")
    budgets.hold(figures, quick=chosen.quick, benchmark=chosen.benchmark)


def _cell(value: Any) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
