"""Compares jobs of generated programs with torchrun. `generator.generate(seed, ...)` shows a program that differs."""

from pathlib import Path

from tests.transparent.harness import STEP, JobDescription, Kill, check

TRAIN = Path(__file__).with_name("train.py")
REJECTED = "has no result, as after invalid arguments"  # a drill cannot repeat such a step


def check_programs(folder, backend, seeds, variant, *, ranks=3, kills=0):
    """Run a program for each of `seeds` in one job, whose ranks are killed in turn."""
    spacing = len(seeds) // (kills + 1)
    plan = [
        Kill(spacing * (number + 1), ranks=(number % ranks,), at=STEP if number % 2 else "halfway")
        for number in range(kills)
    ]
    arguments = [backend, str(seeds.start), str(len(seeds)), variant]
    job = JobDescription(
        TRAIN, arguments, ranks=ranks, spares=min(kills, 1), timeout_s=200 + len(seeds), unverified=REJECTED
    )
    outcome = check(folder, job, plan)
    assert outcome.files()["results0.log"].count(b"\n") == len(seeds)
    return outcome


def check_interface(folder, backend):
    """Run the handwritten cases. A survivor replays the accepted calls, and restarts after rejected ones."""
    job = JobDescription(TRAIN.with_name("interface.py"), [backend], unverified=REJECTED)
    outcome = check(folder, job, [Kill(5, at="accepted"), Kill(9, at="rejected")])
    assert [incident.get("restarted_in_place", []) for incident in outcome.incidents] == [[], [0]]
