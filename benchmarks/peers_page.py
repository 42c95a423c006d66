"""Write the pages and the chart in benchmarks/comparison/ from the results of peers.py."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.budgets import FASTER, FINISH_RATIO
from benchmarks.comparison.figures import WHOLE, Result, figures, finished, values
from benchmarks.comparison.runs import RANKS, TIMEOUT_S, System
from benchmarks.comparison.shape import BATCH, CONTEXT, LONG_BATCH
from benchmarks.comparison.systems import (
    LONG_NVRX_TIMEOUT_S,
    LONG_SAVE_EVERY,
    LONG_SYSTEMS,
    LONG_TIMEOUT_S,
    NVRX_TIMEOUT_S,
    SAVE_EVERY,
    SYSTEMS,
)

FOLDER = Path(__file__).resolve().parent / "comparison"
PAGE, CHART = FOLDER / "comparison.md", FOLDER / "comparison.png"
LONG_PAGE = FOLDER / "comparison-long-steps.md"
OURS = [system for system in SYSTEMS if system.how == "keepstep"]
FAULTED = [system for system in SYSTEMS if system.faults]
Table = tuple[Sequence[str], Sequence[Sequence[str]]]  # headings and rows

# Heading, figure and format of each column.
RUN_TIME = (
    ("run time s", "finish_s", ".1f"),
    ("÷ plain", "finish_ratio", ".2f"),
    ("÷ plain, without the hang", "finish_ratio_without_hang", ".2f"),
    ("early step ÷ plain", "step_ratio", ".2f"),
    ("steady step ÷ plain", "steady_step_ratio", ".2f"),
    ("tokens/s ÷ plain", "tokens_ratio", ".2f"),
)
LOST_TIME = (
    ("longer than plain s", "extra_s", ".1f"),
    ("lost to kills s", "kills_lost_s", ".1f"),
    ("lost to the hang s", "hang_lost_s", ".1f"),
    ("hang's share", "hang_share", ".0%"),
)
OTHER = (
    ("goodput", "goodput", ".0%"),
    ("data", "data_share", ".0%"),
    ("recomputed", "recomputed", ".0f"),
    ("memory MB", "memory_mb", ".0f"),
    ("lines", "lines", ".0f"),
    ("others", "others_share", ".0%"),
)
# What it means to be better in a figure, its format, and 1 if higher is better or -1 if lower is.
ADVANTAGES = (
    ("Finishes sooner", "finish_ratio", "{:.2f} × plain", -1),
    ("Finishes sooner without the hang", "finish_ratio_without_hang", "{:.2f} × plain", -1),
    ("Recovers sooner from a kill", "kill_s", "{:.2f} s", -1),
    ("Recovers sooner from the hang", "hang_s", "{:.2f} s", -1),
    ("Has shorter early steps", "step_ratio", "{:.2f} × plain", -1),
    ("Has shorter steady steps", "steady_step_ratio", "{:.2f} × plain", -1),
    ("Trains on more tokens per second", "tokens_ratio", "{:.2f} × plain", 1),
    ("Has higher goodput", "goodput", "{:.0%}", 1),
    ("Recomputes fewer steps", "recomputed", "{:.0f}", -1),
    ("Needs less memory", "memory_mb", "{:.0f} MB", -1),
    ("Needs fewer changed lines", "lines", "{:.0f}", -1),
)

COLUMNS = f"""\
| Column | Meaning |
|---|---|
| run time | From the start of the first step to the end of the last, without startup |
| ÷ plain | Ratio to the plain run of the same round |
| without the hang | The run time minus the time lost to the hang |
| early step | Median step time before the first fault. It includes the start of spares, and Keepstep's first drills. |
| steady step | Mean time of the last {SYSTEMS[0].steady_steps} steps, with their checkpoints. By then torchft has lost its stopped replica, so one process fewer shares the cores. |
| lost | Recovery time minus one step, which is useful work |
| hang's share | Of the time lost to the kills and the hang together |
| longer than plain | Also includes slower steps, checkpoints, the startup of replacements and drift in the machine's speed |
| goodput | Share of the run time that the useful steps would take at the system's own step time. Slow first steps inflate it, as in transparent mode. |
| data | Share of the plain run's batches that were trained on |
| recomputed | Finished steps that were repeated |
| memory | Peak of all processes together, with shared pages counted once |
| lines | Lines added or changed, compared with `benchmarks/comparison/train_plain.py` |
| others | CPU share used by unrelated programs. Above a few percent, the row's times are inflated. |
| identical | Runs in which every logged loss equals the plain run's, bit for bit. A killed rank may not log its last one. |
"""

SETTINGS = f"""\
Each round runs every system once, with the plain run in the middle and the others in rotating order. No run is repeated or
discarded. Every thread of every system runs under `SCHED_BATCH`, which Keepstep would otherwise give to its gloo threads alone.
Batches are selected by step number, so no system needs sampler state. On average, faults occur halfway between two checkpoints.

Keepstep runs with its default flags. The other systems have much shorter timeouts than their defaults.

- **Keepstep** runs as `keepstep run --nproc-per-node {RANKS} --spares 1`. In model-aware mode the spare is hot. Transparent mode runs
  the plain script unchanged, and its spare is warm. Its first two drills, and the new spare that either mode starts after each
  fault, share the cores with the ranks.
- **torchrun** saves a checkpoint every {SAVE_EVERY} steps and polls for dead workers every 0.1 s. Its collectives time out after {TIMEOUT_S:.0f} s
  (default 30 minutes), which ends a hang. It then waits a fixed 30 s for the stopped process, which cannot act on SIGTERM.
- **torchft** times out after 1 s, because two survivors can wait for each other when the third dies mid-message. Its heartbeat
  timeout is 1 s (default 5 s). A dead replica is restarted at once, and a stopped one is not replaced. Its spare trains too and
  takes a share of the cores, which it would not on its own device. Without a spare it continues with fewer ranks.
- **NVRx** uses its in-job restart: `ft_launcher` starts all ranks again as new processes. NVRx deprecated its in-process restart
  in favor of this one in 0.6, and 0.7.1 no longer has it. Rank 0 saves a checkpoint every {SAVE_EVERY} steps. Each step is a section that
  times out after {NVRX_TIMEOUT_S} s (no default). The launcher and the rank monitors poll every 0.1 s (defaults 0.3 s and 5 s), and surviving
  ranks get 0.1 s to exit (default 15 s). Each restart also has two fixed waits of 1 s. The wait for free GPU memory and the NIC
  check are off, and without a driver NVRx skips its GPU check. It has no spare, because its spares replace whole nodes. Its wheel
  for Python 3.12 and glibc 2.39 is installed unchanged, also on older versions: the restart uses none of its compiled extensions.
"""

DESIGN_ADVANTAGES = """\
- **Other hangs.** Keepstep recognizes a stopped process by its state. A worker that is deadlocked instead is replaced only after
  the [hang timeout](../../docs/reference/timeouts.md#hang-timeout), at least 10 minutes by default. The other systems detect both by their timeouts.
- **Checkpoints** survive the loss of every machine. Keepstep needs one live copy of each shard, so keep saving them. Its runs
  here save none.
- **torchrun** needs no spare and nothing beyond PyTorch. A Keepstep spare is a device that does not train.
- **torchft** continues with fewer replicas when no replacement is available, without a restart. Keepstep waits, or with
  `--nnodes MIN:MAX` restarts on fewer nodes. torchft also offers DiLoCo and LocalSGD for slow links between sites.
- **NVRx** needs no spare to restart ranks, and checks each node's GPUs and NICs first. It is designed for large NCCL jobs, where it
  saves a new allocation from the scheduler. Here it runs on one node with gloo, which it does not target.
"""


def spread(each: Sequence[float], form: str) -> str:
    """Format the median, and the range unless its ends look the same."""
    if not each:
        return ""
    middle, low, high = (format(value, form) for value in (median(each), min(each), max(each)))
    return middle if low == high else f"{middle} ({low} to {high})"


def tables(runs: Sequence[Result], systems: Sequence[System] = SYSTEMS) -> dict[str, Table]:
    """Return the tables by name, with a row for each system that was run."""
    ran = [system for system in systems if any(run.name == system.name for run in runs)]
    faulted = [system for system in ran if system.faults]
    faults = max((run.hangs for run in runs), key=len, default=[])

    def headings(columns: Sequence[tuple[str, str, str]]) -> list[str]:
        return [heading for heading, _, _ in columns]

    def cells(name: str, columns: Sequence[tuple[str, str, str]]) -> list[str]:
        return [spread(values(runs, name, figure), form) for _, figure, form in columns]

    def completed(name: str) -> str:
        return f"{len(finished(runs, name))} of {sum(run.name == name for run in runs)}"

    def recoveries(name: str) -> list[str]:
        each = [run.recoveries_s for run in finished(runs, name)]
        return [spread([times[at] for times in each], ".2f") for at in range(len(faults))]

    def identical(name: str) -> str:
        each = values(runs, name, "identical")
        return f"{sum(each):.0f} of {len(each)}" if each else ""

    kinds = ["hang s" if hang else f"kill {at} s" for at, hang in enumerate(faults, start=1)]
    return {
        "run time": (
            ["system", "runs finished", *headings(RUN_TIME)],
            [[one.title, completed(one.name), *cells(one.name, RUN_TIME)] for one in ran],
        ),
        "recovery": (
            ["system", *kinds, "hang timeout"],
            [[one.title, *recoveries(one.name), one.hang_timeout] for one in faulted],
        ),
        "lost time": (
            ["system", *headings(LOST_TIME)],
            [[one.title, *cells(one.name, LOST_TIME)] for one in faulted],
        ),
        "other": (
            ["system", *headings(OTHER), "identical"],
            [[one.title, *cells(one.name, OTHER), identical(one.name)] for one in ran],
        ),
    }


def markdown(table: Table) -> str:
    headings, rows = table
    lines = [f"| {' | '.join(cells)} |" for cells in (headings, *rows)]
    lines.insert(1, "|---" * len(headings) + "|")
    return "\n".join(lines)


def notes(
    runs: Sequence[Result], not_run: Mapping[str, str], rounds: int, systems: Sequence[System] = SYSTEMS
) -> list[str]:
    """List the runs that failed or are missing, and the systems that skipped data."""
    found = [
        f"- **Failed:** {run.title}, round {run.round}: {run.failure}. Its row omits this run."
        for run in runs
        if run.failure
    ]
    for system in systems:
        if missing := rounds - sum(run.name == system.name for run in runs):
            reason = not_run.get(system.name, "the benchmark was interrupted")
            found.append(f"- **Not run:** {system.title}, {missing} of {rounds} rounds: {reason}.")
        if share := partial_data(runs, system.name):
            found.append(f"- {system.title} trained on only {share}, because it continued with fewer ranks.")
    return found


def partial_data(runs: Sequence[Result], name: str) -> str:
    """Describe the share of the data that a system trained on, or return "" if that was all of it."""
    each = values(runs, name, "data_share")
    return f"{median(each):.0%} of the data" if each and median(each) < WHOLE else ""


def better_than_ours(runs: Sequence[Result], ours: str) -> list[str]:
    """List the figures in which another system's median beats that of the system `ours`, after rounding."""
    found = []
    for what, figure, form, sign in ADVANTAGES:
        if not (own := values(runs, ours, figure)):
            continue
        our_text, better = form.format(median(own)), []
        for peer in FAULTED:
            if peer in OURS or not (theirs := values(runs, peer.name, figure)):
                continue
            text, share = form.format(median(theirs)), partial_data(runs, peer.name)
            if sign * median(theirs) > sign * median(own) and text != our_text:
                better.append(f"{peer.title}, {text}" + (f" (on {share})" if share else ""))
        if better:
            found.append(f"- {what} (Keepstep: {our_text}): {'; '.join(better)}.")
    return found


def advantages(runs: Sequence[Result]) -> list[str]:
    """Return the blocks that say where each of Keepstep's modes was beaten."""
    blocks = []
    for system in OURS:
        otherwise = "- None." if finished(runs, system.name) else "- Keepstep finished no run."
        blocks.append(f'Medians that are better than those of "{system.title}":')
        blocks.append("\n".join(better_than_ours(runs, system.name) or [otherwise]))
    return blocks


def targets(runs: Sequence[Result]) -> list[str]:
    """List each target and whether it was met."""
    found = figures(runs)
    goal = f"Keepstep finishes within {FINISH_RATIO:.2f} × the plain run"
    ratio = found.get("finish_ratio_keepstep")
    lines = [
        f"- {status(ratio <= FINISH_RATIO)} {goal}: {ratio:.3f} ×." if ratio else f"- **No figure:** {goal}."
    ]
    for system, factor in FASTER.items():
        goal = f"Keepstep recovers at least {factor} × faster than {system}"
        speedups = {
            kind: found[f"{system}{kind}"] / found[f"keepstep{kind}"]
            for kind in ("_s", "_kill_s", "_hang_s")
            if {f"{system}{kind}", f"keepstep{kind}"} <= found.keys()
        }
        if len(speedups) < 3:
            lines.append(f"- **No figure:** {goal}.")
            continue
        lines.append(
            f"- {status(speedups['_s'] >= factor)} {goal}: {speedups['_s']:.1f} × for the median fault. For the "
            f"mean of the kills it is {speedups['_kill_s']:.1f} ×, and for the hang {speedups['_hang_s']:.1f} ×."
        )
    return lines + transparent_targets(found)


def transparent_targets(found: Mapping[str, float]) -> list[str]:
    ratio, kill_s = found.get("finish_ratio_keepstep_transparent"), found.get("keepstep_transparent_kill_s")
    goals = [
        *(
            (f"finishes ahead of {system}", ratio, found.get(f"finish_ratio_{system.lower()}"), "×")
            for system in ("torchft", "NVRx", "torchrun")
        ),
        ("recovers from a kill sooner than torchft", kill_s, found.get("torchft_kill_s"), "s"),
    ]
    return [
        f"- {status(own <= limit)} Transparent mode {goal}: {own:.2f} {unit} against {limit:.2f} {unit}."
        if limit
        else f"- **No figure:** Transparent mode {goal}."
        for goal, own, limit, unit in goals
        if own
    ]


def status(met: bool) -> str:
    return "**Met:**" if met else "**Missed:**"


def write(
    runs: Sequence[Result], not_run: Mapping[str, str], plan: dict[str, Any], folder: Path = FOLDER
) -> None:
    """Write the page and the chart."""
    (folder / PAGE.name).write_text(page(runs, not_run, plan), encoding="utf-8")
    draw(runs, folder / CHART.name)


def page(runs: Sequence[Result], not_run: Mapping[str, str], plan: dict[str, Any]) -> str:
    found = tables(runs)
    step_s = spread([run.step_s for run in finished(runs, "plain")], ".2f") or "unknown"
    blocks = [
        "# Comparison",
        f"Each system trains a GPT with 4.8 million parameters on Python's standard library, with {RANKS} ranks, "
        f"{plan['steps']} steps of {BATCH * CONTEXT} tokens per rank, and {len(plan['faults'])} faults at the same steps: "
        f"{', '.join(plan['faults'])}. A plain step takes {step_s} s.",
        f"Each system has one configuration and runs once in each of {plan['rounds']} rounds. Cells show the median "
        "and, in parentheses, the range. Differences within those ranges mean little. "
        "This page is generated by `make bench-peers`. "
        f"A second workload has [steps of about a second]({LONG_PAGE.name}).",
        "## Run time",
        markdown(found["run time"]),
        "\n".join(notes(runs, not_run, plan["rounds"])),
        "![Steps completed over time, in each system's median run](comparison.png)",
        "## Kills and hangs",
        "Recovery time runs from the signal to the end of the next step that no rank had finished before. The kills are "
        "SIGKILL and SIGABRT, and the hang is SIGSTOP. Faults do not wait for a spare: the second kill follows the first "
        "by about 30 steps, so the next spare may still be starting.",
        markdown(found["recovery"]),
        "Recovery from the hang mostly measures the timeout, which is a setting. This is how much of the lost time it explains:",
        markdown(found["lost time"]),
        "## Other figures",
        markdown(found["other"]),
        "## Targets",
        "The targets were set before the run. They are for the medians, for model-aware mode unless they say otherwise, and for torchft with a spare.",
        "\n".join(targets(runs)),
        "## Where other systems are better",
        *advantages(runs),
        "By design:",
        DESIGN_ADVANTAGES,
        "## Method",
        conditions(runs, plan),
        SETTINGS,
        COLUMNS,
    ]
    return "\n\n".join(block.rstrip() for block in blocks if block) + "\n"


def write_long_steps(
    runs: Sequence[Result], not_run: Mapping[str, str], plan: dict[str, Any], folder: Path = FOLDER
) -> None:
    """Write the page of the workload with steps of about a second."""
    found = tables(runs, LONG_SYSTEMS)
    step_s = spread([run.step_s for run in finished(runs, "plain")], ".2f") or "unknown"
    otherwise = "- None." if finished(runs, "keepstep-transparent") else "- Keepstep finished no run."
    blocks = [
        "# Comparison with long steps",
        f"Transparent mode, torchft and NVRx train the [comparison's]({PAGE.name}) model for {plan['steps']} steps of "
        f"{LONG_BATCH * CONTEXT} tokens per rank, with {len(plan['faults'])} faults: {', '.join(plan['faults'])}. "
        f"A plain step takes {step_s} s. Cells show the median and the range of {plan['rounds']} rounds. "
        "This page is generated by `make bench-peers`.",
        "## Run time",
        markdown(found["run time"]),
        "\n".join(notes(runs, not_run, plan["rounds"], LONG_SYSTEMS)),
        "## Kills and hangs",
        markdown(found["recovery"]),
        markdown(found["lost time"]),
        "## Other figures",
        markdown(found["other"]),
        "## Where other systems are better",
        "\n".join(better_than_ours(runs, "keepstep-transparent") or [otherwise]),
        "## Method",
        conditions(runs, plan),
        f"The [method and the columns]({PAGE.name}#method) are the same, with these changes for the longer steps. The "
        f"steady step is the mean of the last {LONG_SYSTEMS[0].steady_steps}. The "
        f"collectives of torchft time out after {LONG_TIMEOUT_S} s. NVRx's steps time out after "
        f"{LONG_NVRX_TIMEOUT_S} s, and it saves every {LONG_SAVE_EVERY} steps.",
    ]
    (folder / LONG_PAGE.name).write_text("\n\n".join(filter(None, blocks)) + "\n", encoding="utf-8")


def conditions(runs: Sequence[Result], plan: dict[str, Any]) -> str:
    """Name the commits, the machine, the versions and the seeds."""
    machine = plan["versions"]
    commits = ", ".join(f"`{commit}`" for commit in dict.fromkeys(run.commit for run in runs))
    return (
        f"Measured at commit {commits}. All processes shared {machine['cores']} cores ({machine['processor']}) and "
        f"{machine['memory']} of memory, with gloo on {machine['system'].partition('-')[0]}. Versions: Python "
        f"{machine['python']}, torch {machine['torch']}, Keepstep {machine['keepstep']}, {', '.join(plan['peers'])}. "
        f"Seeds: 1 for model and data, {plan['seed']} for fault timing. The benchmark runs only on CPUs, so it says "
        "nothing about MFU, NCCL or GPU startup."
    )


def draw(runs: Sequence[Result], path: Path) -> None:
    """Plot completed steps over time for each system's run of median duration (the longer one of two)."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 5))
    axes = figure.subplots()
    for system in SYSTEMS:
        if each := sorted(finished(runs, system.name), key=lambda run: run.finish_s):
            at, done = zip(*each[len(each) // 2].progress, strict=True)
            axes.plot(
                at,
                done,
                label=system.title,
                color=None if system.faults else "black",
                linewidth=2.2 if system in OURS else 1.2,
                linestyle="-" if system.faults else "--",
            )
    axes.set_xlabel("seconds since the first step began")
    axes.set_ylabel("steps done")
    axes.grid(alpha=0.3)
    axes.legend(fontsize=8, loc="lower right")
    figure.tight_layout()
    figure.savefig(path, dpi=110)
