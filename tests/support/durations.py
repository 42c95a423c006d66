"""Summarize the JUnit files of the last test runs: `python -m tests.support.durations [--update]`."""

from __future__ import annotations

import argparse
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from tests.support import lanes

FAILURE_CHARS = 800  # the end of a failure's report has its assertion
SLOW_S = 0.5
SLOW_FUNCTION_FACTOR = 5  # a function with many quick cases is slow if they take this many times SLOW_S
HEADING = (
    "# Tests that `make test` leaves to `make test-slow`. Update: python -m tests.support.durations --update"
)


@dataclass(frozen=True, slots=True)
class Result:
    nodeid: str
    lane: str
    duration_s: float
    failure: str | None = None


def read_results(suite: ElementTree.Element) -> Iterator[Result]:
    for case in suite.iter("testcase"):
        values = {one.get("name"): one.get("value", "") for one in case.iter("property")}  # see conftest.py
        nodeid = values.get("nodeid") or f"{case.get('classname')}::{case.get('name')}"
        failure = next((child.text or "" for child in case if child.tag in ("failure", "error")), None)
        yield Result(nodeid, values.get("lane", ""), float(case.get("time", 0)), failure)


def find_slow(results: Iterable[Result], slow_s: float) -> set[str]:
    """Return the slow functions, or their file if most of its functions are slow, which also saves its import."""
    files: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for result in results:
        files[result.nodeid.partition("::")[0]][result.nodeid.partition("[")[0]].append(result.duration_s)
    found: set[str] = set()
    for path, functions in files.items():
        slow = {
            name
            for name, times_s in functions.items()
            if sum(times_s) > slow_s * min(len(times_s), SLOW_FUNCTION_FACTOR)
        }
        found |= {path} if 2 * len(slow) > len(functions) else slow
    return found


def update_slow_list(results: Iterable[Result], slow_s: float) -> None:
    """Rewrite the entries of the files that have run. Run `quick` and `slow` first, so that both halves count."""
    measured = [
        result
        for result in results
        if result.lane in ("quick", "slow")
        and lanes.lanes_of_path(result.nodeid.partition("::")[0]) == ["quick"]
    ]
    paths = {result.nodeid.partition("::")[0] for result in measured}
    kept = {
        name
        for name in lanes.slow_tests()
        if (path := name.partition("::")[0]) not in paths and (lanes.ROOT / path).exists()
    }
    lanes.SLOW_LIST.write_text("\n".join([HEADING, *sorted(kept | find_slow(measured, slow_s)), ""]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=lanes.ROOT / "build/junit")
    parser.add_argument("--top", type=int, default=5, help="how many of each lane's longest files to list")
    parser.add_argument("--update", action="store_true", help="rewrite slow.txt from these durations")
    parser.add_argument(
        "--slow", type=float, default=SLOW_S, metavar="SECONDS", help="the limit for --update"
    )
    args = parser.parse_args()

    latest: dict[tuple[str, str], Result] = {}
    for file in sorted(args.folder.glob("*.xml"), key=lambda path: path.stat().st_mtime):
        for suite in ElementTree.parse(file).iter("testsuite"):
            counts = ", ".join(
                f"{suite.get(key)} {key}" for key in ("tests", "failures", "errors", "skipped")
            )
            print(f"{file.stem}: {float(suite.get('time', 0)):.0f} s elapsed, {counts}")
            for result in read_results(suite):
                lane = file.stem if file.stem.startswith("python") else result.lane or file.stem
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
    if args.update:
        update_slow_list(latest.values(), args.slow)


if __name__ == "__main__":
    main()
