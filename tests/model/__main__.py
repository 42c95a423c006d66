"""Run the model checker: `python -m tests.model [--full] [--save-traces] [NAME ...]`."""

from __future__ import annotations

import argparse
import sys
import time

from tests.model.explore import Model, explore
from tests.model.suites import SUITES
from tests.model.traces import save_trace


def main(argv: list[str] | None = None) -> int:
    """Return 0 if every world satisfies the invariants and every mutant violates them."""
    parser = argparse.ArgumentParser(prog="python -m tests.model")
    parser.add_argument(
        "--full", action="store_true", help="also check the larger worlds (takes many minutes)"
    )
    parser.add_argument(
        "--save-traces",
        "--keep-ways",  # its name in 0.1.0
        action="store_true",
        help="save the counterexample of each slow mutant, for the tests to replay",
    )
    parser.add_argument("names", nargs="*", help="check only these worlds and mutants")
    arguments = parser.parse_args(argv)
    known = (name for suite in SUITES.values() for name in (*suite.quick, *suite.full, *suite.mutants))
    if unknown := set(arguments.names).difference(known):
        parser.error(f"unknown: {', '.join(sorted(unknown))}")

    def wanted(name: str, *, slow: bool) -> bool:
        return name in arguments.names if arguments.names else arguments.full or not slow

    wrong = 0
    for suite in SUITES.values():
        for name, world in {**suite.quick, **suite.full}.items():
            if wanted(name, slow=name in suite.full):
                wrong += report(name, suite.model(world), "")
        for name, mutant in suite.mutants.items():
            if wanted(name, slow=mutant.slow):
                save_as = name if mutant.slow and arguments.save_traces else ""
                wrong += report(f"without {name}", suite.mutated(name), mutant.expected, save_as)
    return 1 if wrong else 0


def report(name: str, model: Model, expected: str, save_as: str = "") -> bool:
    """Run and print one search. Return True if the result is not the expected one."""
    began_s = time.monotonic()
    found = explore(model)
    right = expected in found.violation if expected else not found.violation
    print(f"{'' if right else 'WRONG: '}{name}: {time.monotonic() - began_s:.1f} s, {found}", flush=True)
    if right and save_as:
        save_trace(save_as, found.trace)
    return not right


if __name__ == "__main__":
    sys.exit(main())
