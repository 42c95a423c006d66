"""The `keepstep demo` command."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from keepstep.cli.declaration import CommandExit, Option, command
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_FAILED

if TYPE_CHECKING:
    from keepstep.client.views.console import Console
    from keepstep.tools.demo.runs import DemoOutcome

OVERHEAD_NOTE = "These tiny steps say little about a real job's overhead: see `keepstep cost`."


@command()
def demo(
    json_file: Annotated[Path | None, Option("--json", metavar="FILE", help="Write the result to this file as JSON.")] = None,
    steps: Annotated[int, Option(metavar="N", help="Optimizer steps in each run.")] = 80,
    seed: Annotated[int | None, Option(metavar="N", help="Seed that chooses the rank to kill and when. [default: random]")] = None,
    out: Annotated[Path, Option(metavar="DIR", help="Directory for the runs and the loss chart.")] = Path("keepstep-runs/demo"),
    mode: Annotated[str, Option("--mode", metavar="MODE", help="Either transparent for an unmodified script, model-aware for one that calls keepstep.init(), or auto: transparent if this Python supports it.")] = "auto",
) -> None:  # fmt: skip
    """Kill a rank of a small GPT job and watch it recover.

    Trains with 4 ranks and a spare, kills one rank in the middle of a step, and then compares every loss
    and the final state, bit for bit, with a run without failures. Uses the visible GPUs, which the ranks
    share if there are too few, or else the CPU.
    """
    from keepstep.client.views.console import Console
    from keepstep.tools.demo.runs import MIN_STEPS, DemoFault, choose_devices, choose_script, run_demo

    if steps < MIN_STEPS:
        raise UsageError(f"--steps must be at least {MIN_STEPS}, not {steps}")
    plan = DemoFault.draw(random.SystemRandom().randrange(10_000) if seed is None else seed, steps)
    script, explanation = choose_script(mode)
    console = Console()
    console.print(explanation, soft_wrap=True)
    script, devices = choose_devices(script)
    console.print(devices, soft_wrap=True)
    outcome, chart = run_demo(console, script, plan, out)
    show_outcome(console, outcome, chart)
    again = f"keepstep demo --seed {plan.seed} --steps {steps} --mode {script.mode}"
    console.print(f"to kill the same rank at the same point: {again}", soft_wrap=True)
    if json_file is not None:
        json_file.parent.mkdir(parents=True, exist_ok=True)
        json_file.write_text(json.dumps(outcome.as_json(), indent=2) + "\n")
    if not outcome.identical or outcome.committed_steps_lost:
        raise CommandExit(EXIT_FAILED)


def show_outcome(console: Console, outcome: DemoOutcome, chart: Path | None) -> None:
    from keepstep.client.views.console import Table, Text
    from keepstep.client.views.status import overhead_line
    from keepstep.platforms.gpu_sharing import LIMITS

    table = Table(
        title="recovery phases", title_justify="left", box=None, padding=(0, 2, 0, 0), show_header=False
    )
    table.add_column(justify="left")
    table.add_column(justify="right")
    table.add_column()
    longest = max(outcome.phases_s.values(), default=0.0) or 1.0
    for name, seconds in outcome.phases_s.items():
        bar = "█" * max(1, round(30 * seconds / longest))
        table.add_row(name.replace("_", "-"), f"{1000 * seconds:.0f} ms", Text(bar, "cyan"))
    console.print()
    console.print(table)
    recovery_s = outcome.kill_to_next_new_step_s
    console.print()
    console.print(f"kill to the next new step   {'never' if recovery_s is None else f'{recovery_s:.3f} s'}")
    console.print(f"committed steps lost        {outcome.committed_steps_lost}")
    console.print(f"steps recomputed            {outcome.recomputed_steps}")
    if outcome.exactness is not None:
        console.print(f"recovery                    {outcome.exactness}")
    if outcome.overhead is not None:
        console.print()
        console.print(overhead_line(outcome.overhead), soft_wrap=True)
        console.print(OVERHEAD_NOTE, soft_wrap=True)
    compared = outcome.comparison
    if outcome.identical:
        verdict = Text.assemble(
            ("Identical", "bold green"),
            f": {compared.steps} steps × {compared.ranks} ranks, every loss and the final state match the "
            "baseline run bit for bit.",
        )
    else:
        verdict = Text.assemble(("Not identical", "bold red"), f": {compared.difference}")
    console.print()
    console.print(verdict, soft_wrap=True)
    if outcome.has_shared_gpus:
        console.print(LIMITS, soft_wrap=True)
    console.print(f"chart: {chart}" if chart else "no chart: install matplotlib (the `demo` extra)")
