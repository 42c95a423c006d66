"""Summarize the JUnit files of the last test runs: `python -m tests.support.durations`."""

from __future__ import annotations

import argparse
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from tests.support import lanes

FAILURE_CHARS = 800  # the end of a failure's report has its assertion


@dataclass(frozen=True, slots=True)
class Result:
    nodeid: str
    lane: str
    duration_s: float
    failure: str | None = None


def read_results(suite: ElementTree.Element) -> Iterator[Result]:
    for case in suite.iter("testcase"):
        values = {one.get("name"): one.get("value", "") for one in case.iter("property")}  # see selection.py
        nodeid = values.get("nodeid") or f"{case.get('classname')}::{case.get('name')}"
        failure = next((child.text or "" for child in case if child.tag in ("failure", "error")), None)
        yield Result(nodeid, values.get("lane", ""), float(case.get("time", 0)), failure)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=lanes.ROOT / "build/junit")
    parser.add_argument("--top", type=int, default=5, help="how many of each lane's longest files to list")
    args = parser.parse_args()

    latest: dict[tuple[str, str], Result] = {}
    for file in sorted(args.folder.rglob("*.xml"), key=lambda path: path.stat().st_mtime):
        for suite in ElementTree.parse(file).iter("testsuite"):
            counts = ", ".join(
                f"{suite.get(key)} {key}" for key in ("tests", "failures", "errors", "skipped")
            )
            print(f"{file.stem}: {float(suite.get('time', 0)):.0f} s elapsed, {counts}")
            for result in read_results(suite):
                lane = file.stem if file.stem.startswith(("python", "cuda")) else result.lane or file.stem
                latest[lane, result.nodeid] = Result(result.nodeid, lane, result.duration_s, result.failure)
    by_lane: dict[str, Counter[str]] = defaultdict(Counter)
    for result in latest.values():
        by_lane[result.lane][result.nodeid.partition("::")[0]] += result.duration_s
    for lane, files in sorted(by_lane.items()):
        print(f"\n{lane}: {files.total():.0f} s in tests")
        for path, duration_s in files.most_common(args.top):
            print(f"{duration_s:7.0f} s  {path}")
    for result in latest.values():
        if result.failure is not None:
            print(f"FAILED in {result.lane}: {result.nodeid}\n{result.failure[-FAILURE_CHARS:]}")


if __name__ == "__main__":
    main()
