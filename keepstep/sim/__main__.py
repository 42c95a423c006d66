"""`python -m keepstep.sim`: run many seeds, or one seed with its full trace."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time

from keepstep.errors import InvariantError
from keepstep.sim.cluster.run import run_seed, sweep
from keepstep.sim.fleet import FleetConfig, FleetSimulation
from keepstep.sim.invariants import Violation
from keepstep.sim.rates import DAY_S


def main(argv: list[str] | None = None) -> int:
    """Return 0 if all invariants held, 1 if a seed violated one, and 2 for invalid arguments."""
    parser = argparse.ArgumentParser(
        prog="python -m keepstep.sim", description="Run the production state machines in a simulated cluster."
    )
    parser.add_argument("--seeds", type=int, default=10_000, help="number of seeds (default 10000)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default 0)")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--trace", action="store_true", help="with --seed: print the event trace")
    parser.add_argument("--processes", type=int, default=min(os.cpu_count() or 1, 16))
    parser.add_argument(
        "--month", action="store_true", help="simulate a month of a large job at published failure rates"
    )
    parser.add_argument("--ranks", type=int, default=16_384, help="with --month (default 16384)")
    parser.add_argument("--spares", type=int, default=64, help="with --month (default 64)")
    parser.add_argument("--days", type=float, default=30.0, help="with --month (default 30)")
    parser.add_argument("--json", action="store_true", help="with --month: print the results as JSON")
    arguments = parser.parse_args(argv)
    if arguments.month:
        return _month(arguments)
    if arguments.seed is not None:
        return _one(arguments.seed, arguments.trace)
    if arguments.seeds < 1 or arguments.processes < 1:
        parser.error("--seeds and --processes must be at least 1")
    return _many(range(arguments.first, arguments.first + arguments.seeds), arguments.processes)


def _one(seed: int, trace: bool) -> int:
    outcome = run_seed(seed, trace=trace)
    for line in outcome.trace:
        print(line)
    result = f"FAILED: {outcome.violation}" if outcome.violation else "all invariants held"
    print(
        f"seed {seed} ({outcome.name}): {outcome.events} events, {outcome.generations} generations: {result}"
    )
    return 1 if outcome.violation else 0


def _month(arguments: argparse.Namespace) -> int:
    month = FleetConfig(
        ranks=arguments.ranks, spares=arguments.spares, days=arguments.days, seed=arguments.seed or 1
    )
    try:
        result = FleetSimulation(month, print if arguments.trace else lambda text: None).run()
    except (Violation, InvariantError) as broken:
        print(f"FAILED: {broken}")
        return 1
    figures = {
        "month_failures": result.failure_count,
        "month_incidents": result.incidents,
        "month_generations": result.generations,
        "month_events": result.events,
        "month_stalled_s": result.stalled_s,
        "month_least_spares": result.least_spares,
        "month_slowest_decision_s": result.slowest_decision_s,
        "month_wall_s": result.took_s,
        "month_memory_gb": result.peak_bytes / 1e9,
    }
    if arguments.json:
        print(json.dumps(figures))
        return 0
    print(
        f"{month.days:g} days of {month.ranks} ranks and {month.spares} spares: {result.failure_count} failures "
        f"({', '.join(f'{name} {count}' for name, count in result.failures.most_common())}), "
        f"{result.incidents} incidents, training stalled for {result.stalled_s:.0f} s "
        f"({result.stalled_s / (month.days * DAY_S):.3%}), at least {result.least_spares} spares were ready; "
        f"{result.events} events in {result.took_s:.1f} s, {result.peak_bytes / 1e9:.2f} GB, slowest decision "
        f"{result.slowest_decision_s * 1e3:.1f} ms: all invariants held"
    )
    return 0


def _many(seeds: range, processes: int) -> int:
    began_s = time.monotonic()
    count = events = generations = 0
    for outcome in sweep(seeds, processes):
        count, events, generations = (
            count + 1,
            events + outcome.events,
            generations + outcome.generations,
        )
        if outcome.violation:
            print(
                f"seed {outcome.seed} ({outcome.name}) FAILED: {outcome.violation}\n  {outcome.repeat_with}"
            )
            return 1
    took_s = time.monotonic() - began_s
    print(
        f"{count} seeds, {events} events, {generations} generations in {took_s:.1f} s: all invariants "
        "held, all jobs finished"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
