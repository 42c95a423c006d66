"""Run the model checker: `python -m tests.model [--full] [--save-traces] [NAME ...]`."""

from __future__ import annotations

import argparse
import sys
import time

from tests.model.election import worlds as election
from tests.model.election.model import ElectionModel
from tests.model.explore import Model as AnyModel
from tests.model.explore import explore
from tests.model.mirrors import worlds as mirrors
from tests.model.model import Model
from tests.model.traces import save_trace
from tests.model.transparent import worlds as transparent
from tests.model.transparent.model import TransparentModel
from tests.model.worlds import FULL, MUTANTS, QUICK, SLOW_MUTANTS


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
    full = arguments.full or arguments.names
    worlds = {**QUICK, **(FULL if full else {})}
    transparent_worlds = {**transparent.QUICK, **(transparent.FULL if full else {})}
    mirror_worlds = {**mirrors.QUICK, **(mirrors.FULL if full else {})}
    election_worlds = {**election.QUICK, **(election.FULL if full else {})}
    unknown = set(arguments.names).difference(
        worlds,
        MUTANTS,
        transparent_worlds,
        transparent.MUTANTS,
        election_worlds,
        election.MUTANTS,
        mirror_worlds,
        mirrors.MUTANTS,
    )
    if unknown:
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    wrong = 0
    for name, world in worlds.items():
        if not arguments.names or name in arguments.names:
            wrong += report(name, Model(world), "")
    for name, mutant in MUTANTS.items():
        wanted = name in arguments.names or (
            not arguments.names and (arguments.full or name not in SLOW_MUTANTS)
        )
        if wanted:
            model = Model(mutant.world, **mutant.options)
            wrong += report(f"without {name}", model, mutant.expected, name if arguments.save_traces else "")
    for name, world in mirror_worlds.items():
        if not arguments.names or name in arguments.names:
            wrong += report(name, mirrors.model_of(world), "")
    for name, mutant in mirrors.MUTANTS.items():
        if name in arguments.names or (not arguments.names and (full or name not in mirrors.SLOW_MUTANTS)):
            mutated = mirrors.model_of(mutant.world, **mutant.options)
            wrong += report(
                f"without {name}", mutated, mutant.expected, name if arguments.save_traces else ""
            )
    for name, world in transparent_worlds.items():
        if not arguments.names or name in arguments.names:
            wrong += report(name, TransparentModel(world), "")
    for name, mutant in transparent.MUTANTS.items():
        if not arguments.names or name in arguments.names:
            wrong += report(f"without {name}", TransparentModel(mutant.world, mutant.rules), mutant.expected)
    for name, world in election_worlds.items():
        if not arguments.names or name in arguments.names:
            wrong += report(name, ElectionModel(world), "")
    for name, mutant in election.MUTANTS.items():
        if not arguments.names or name in arguments.names:
            wrong += report(f"without {name}", ElectionModel(mutant.world, mutant.rules), mutant.expected)
    return 1 if wrong else 0


def report(name: str, model: AnyModel, expected: str, save_as: str = "") -> bool:
    """Run and print one search. Return True if the result is not the expected one."""
    began_s = time.monotonic()
    found = explore(model)
    right = expected in found.violation if expected else not found.violation
    print(f"{'' if right else 'WRONG: '}{name}: {time.monotonic() - began_s:.1f} s, {found}", flush=True)
    if right and save_as in SLOW_MUTANTS | mirrors.SLOW_MUTANTS:
        save_trace(save_as, found.trace)
    return not right


if __name__ == "__main__":
    sys.exit(main())
