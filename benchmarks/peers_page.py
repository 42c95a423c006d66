"""Writes docs/comparison.md and its chart from what peers.py measured, and from nothing else."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.budgets import FASTER, FINISH_RATIO
from benchmarks.comparison.figures import (
    WHOLE,
    Result,
    best,
    data_share,
    figures,
    identical,
    percentile,
    to_plain,
)
from benchmarks.comparison.runs import RANKS, TIMEOUT_S

DOCS = Path(__file__).resolve().parent.parent / "docs"
PAGE, CHART = DOCS / "comparison.md", DOCS / "comparison.png"
HEADINGS = (
    "system",
    "finish s",
    "÷ plain",
    "goodput",
    "recovery p50 s",
    "p95 s",
    "recomputed",
    "step ÷ plain",
    "tokens/s",
    "÷ plain",
    "identical",
    "memory MB",
    "lines",
    "others",
)

EXPLAINED = f"""\
- **finish**: from the first step's begin to the last one's end, start-up not counted. **goodput**: the share of that time that
  steps which counted would have taken at the system's own pace before the first fault.
- **recovery**: from the signal to the end of the next step that nobody had finished before, its update applied.
- **recomputed**: finished steps that were done again. **step ÷ plain**: the median step before the first fault.
- **identical**: every loss of every step and rank equals the undisturbed run's, bit for bit (a rank that is killed
  between its update and its line in the log takes that one line along).
- **memory**: peak of all processes together, shared pages counted once. **lines**: new or different beside `benchmarks/comparison/train_plain.py`.
- **others**: the share of the cores that other programs had during the run. Above some percent the row's times are too long.

Everybody has the best settings that we found. Data come by step number, so no peer needs a sampler's state. Faults fall half
an interval after a checkpoint on average, for both intervals.

- **torchrun** looks for dead workers every 0.1 s, and its collectives give up after {TIMEOUT_S:.0f} s, which is what ends a hang
  (PyTorch's default is 30 minutes). Before a restart it then waits 30 s for a stopped process, which no option changes:
  most of its time to finish here is that one fault.
- **torchft** gives up after 1 s, since two survivors may wait for each other when the third died in mid-message. Its heartbeat
  timeout is 1 s (default 5 s), and a dead replica is started again at once; nothing in it replaces a stopped one. Its spare
  computes along: here it takes its share of the cores, on a device of its own it would not.
- **NVRx** gives up after 2 s for the same reason, looks every 0.1 s, has a reserve rank for each fault, and a store outside of the
  ranks, since rank 0's death would take its own along. It ends a stopped rank after 7 s without progress (default 90 s).
- **Keepstep** runs with `--preload torch` and its defaults.
"""

ELSEWHERE = """\
- **A checkpoint survives the loss of every machine at once.** Keepstep needs one live copy of each shard; keep saving, only more rarely.
- **torchrun** needs no spare and nothing beyond PyTorch. A spare of Keepstep is a device that does not train.
- **torchft** goes on with fewer replicas while none is there to take over; Keepstep waits for a worker. It also has
  DiLoCo and LocalSGD for slow links between sites, which Keepstep has not.
- **NVRx** restarts within the process and is made for large NCCL jobs; here it runs on gloo, which it does not aim at.
"""


def rows(results: Sequence[Result]) -> list[tuple[Any, ...]]:
    """The table's rows; ratios are empty without the plain run."""
    plain = next((one for one in results if one.name == "plain" and not one.failure), None)
    return [row(one, plain) for one in results]


def row(one: Result, plain: Result | None) -> tuple[Any, ...]:
    if one.failure:
        return (one.title, "no result", *[""] * (len(HEADINGS) - 2))

    def ratio(name: str) -> str:
        return f"{to_plain(one, plain, name):.2f}" if plain else ""

    return (
        one.title,
        f"{one.finish_s:.1f}",
        ratio("finish_s"),
        f"{one.goodput(steps_of(one)):.0%}",
        f"{median(one.recoveries_s):.2f}" if one.recoveries_s else "",
        f"{p95(one):.2f}" if one.recoveries_s else "",
        one.recomputed,
        ratio("step_s"),
        f"{one.tokens_per_s:.0f}",
        ratio("tokens_per_s"),
        ("yes" if identical(one, plain) else "no") if plain else "",
        f"{one.peak_bytes / 1e6:.0f}",
        one.lines,
        f"{one.others_share:.0%}",
    )


def notes_on(one: Result, plain: Result) -> list[str]:
    """What happened to it, as sentences."""
    notes = [f"{one.failure}."] if one.failure else []
    if one.losses and (share := data_share(one, plain)) < WHOLE:
        notes.append(f"trained on {share:.0%} of the data, since its steps went on with fewer ranks.")
    if one.other_runs:
        notes.append(f"other runs of it came to: {'; '.join(one.other_runs)}.")
    return notes


def better_than_ours(results: Sequence[Result], plain: Result) -> list[str]:
    """Where a peer's figure, as the table has it, beats every configuration of Keepstep."""
    ours = [one for one in results if one.name.startswith("keepstep") and not one.failure]
    peers = [
        one for one in results if one.name.split("-")[0] not in ("keepstep", "plain") and not one.failure
    ]
    # fmt: off
    kinds: tuple[tuple[str, str, Callable[[Iterable[float]], float], Callable[[Result], float]], ...] = (
        ("finishes sooner", "{:.2f} × the plain run", min, lambda one: to_plain(one, plain, "finish_s")),
        ("has the higher goodput (each at its own pace)", "{:.0%}", max, lambda one: one.goodput(steps_of(one))),
        ("recovers sooner", "{:.2f} s", min, lambda one: median(one.recoveries_s)),
        ("recovers sooner when it takes long (p95)", "{:.2f} s", min, p95),
        ("has the shorter step while nothing fails", "{:.2f} × the plain run", min, lambda one: to_plain(one, plain, "step_s")),
        ("trains on more tokens per second", "{:.2f} × the plain run", max, lambda one: to_plain(one, plain, "tokens_per_s")),
        ("needs less memory", "{:.0f} MB", min, lambda one: one.peak_bytes / 1e6),
        ("needs fewer changed lines", "{:.0f}", min, lambda one: one.lines),
    )
    # fmt: on
    found = []
    for what, form, better, value in kinds:
        our_best = better(map(value, ours))
        for peer in peers:
            theirs, said, ours_said = value(peer), form.format(value(peer)), form.format(our_best)
            if better((theirs, our_best)) == our_best or said == ours_said:
                continue
            share = data_share(peer, plain)
            part = f", with {share:.0%} of the data" if share < WHOLE else ""
            found.append(f"- {peer.title} {what}: {said}{part}; Keepstep at best {ours_said}.")
    return found


def targets(done: Mapping[str, Result]) -> list[str]:
    """What this comparison is to show, and whether it did; `done` is `enough`."""
    found = figures(done)
    ratio, ours_s = found["finish_ratio_keepstep"], found["keepstep_s"]
    lines = [
        f"- {verdict(ratio <= FINISH_RATIO)} Keepstep finishes within {FINISH_RATIO:.2f} × the undisturbed plain run: {ratio:.3f} ×."
    ]
    for system, factor in FASTER.items():
        if f"{system}_s" in found:
            theirs, theirs_s = found[f"finish_ratio_{system}"], found[f"{system}_s"]
            lines += [
                f"- {verdict(theirs > FINISH_RATIO)} {system} needs more than that: {theirs:.3f} ×.",
                f"- {verdict(theirs_s >= factor * ours_s)} Keepstep recovers at least {factor} × faster than {system}: "
                f"{theirs_s / ours_s:.1f} × ({ours_s:.2f} s and {theirs_s:.2f} s).",
            ]
        else:
            lines.append(f"- **No figure:** {system} did not get through the whole job in this run.")
        for one in best(done, system):
            if (share := data_share(one, done["plain"])) < WHOLE:
                own_s = median(one.recoveries_s)
                lines.append(
                    f"  - Not counted, since it trained on {share:.0%} of the data: {one.title}: "
                    f"{to_plain(one, done['plain'], 'finish_s'):.3f} ×, and {own_s / ours_s:.1f} × ({own_s:.2f} s)."
                )
    return lines


def verdict(met: bool) -> str:
    return "**Met:**" if met else "**Missed:**"


def steps_of(one: Result) -> int:
    """How many steps it finished."""
    return len({name.split("/")[0] for name in one.losses})


def p95(one: Result) -> float:
    return percentile(one.recoveries_s, 0.95)


def enough(done: Mapping[str, Result]) -> bool:
    """Whether there is something to compare: the plain run, Keepstep and a peer."""
    came_through = {name.partition("-")[0] for name, one in done.items() if not one.failure}
    return {"plain", "keepstep"} < came_through


def write(
    done: Mapping[str, Result], titles: Mapping[str, str], plan: dict[str, Any], folder: Path = DOCS
) -> None:
    """Both files, from what is `enough`; `titles` of all systems, those not measured yet included."""
    results = [done[name] for name in titles if name in done]
    draw(results, folder / CHART.name)
    body = ["| " + " | ".join(HEADINGS) + " |", "|---" * len(HEADINGS) + "|"]
    body += ["| " + " | ".join(str(cell) for cell in cells) + " |" for cells in rows(results)]
    faults = [
        f"- {one.title}: {', '.join(f'{s:.2f} s' for s in one.recoveries_s)}"
        for one in results
        if one.recoveries_s
    ]
    plain = done["plain"]
    notes = [f"- {one.title}: {note}" for one in results for note in notes_on(one, plain)]
    notes += [f"- {title}: not run yet." for name, title in titles.items() if name not in done]
    said = plan["versions"]
    (folder / PAGE.name).write_text(
        "\n".join(
            [
                "# Comparison",
                "",
                f"One job under each system: a GPT of 4.8 million parameters on Python's standard library, {RANKS} ranks, "
                f"{plan['steps']} steps, and {len(plan['faults'])} faults at the same steps: {', '.join(plan['faults'])}. "
                "Written by `python benchmarks/peers.py`, never by hand. One run of each counts, so a small difference says "
                "nothing. The plain job ran after every second system: **÷ plain** compares a run with the plain ones "
                "just before and after it, since the machine changes by the hour. The row of the plain one is its median run. "
                "A step is short, one line of text for each rank: every recovery contains the step that is repeated, so "
                "with longer steps the systems come closer to each other.",
                "",
                *body,
                "",
                "![steps done over time](comparison.png)",
                "",
                "From each fault to the next new step, in the order of the faults:",
                "",
                *faults,
                *(["", "What the table does not say:", "", *notes] if notes else []),
                "",
                "## What the columns mean",
                "",
                EXPLAINED,
                "## Targets",
                "",
                "Set before the run; each system with its best configuration among those that train on all the data:",
                "",
                *targets(done),
                "",
                "## What others do better",
                "",
                "Measured here:",
                "",
                *(better_than_ours(results, plain) or ["- Nothing in this run."]),
                "",
                "By design:",
                "",
                ELSEWHERE,
                "## How it was measured",
                "",
                f"{said['cores']} cores ({said['processor']}) and {said['memory']} of memory shared by all processes, CPU and gloo, {said['system'].partition('-')[0]}; Python {said['python']}, torch {said['torch']}, "
                f"Keepstep {said['keepstep']}, {', '.join(plan['peers'])}. Seeds: model and data 1, moments of the faults {plan['seed']}. "
                "`benchmarks/peers.py` has no path for GPUs: it compares on CPUs alone, so there is no MFU, and nothing here says "
                "how NCCL or a GPU's start-up would change these figures.",
                "",
            ]
        )
    )


def draw(results: Sequence[Result], path: Path) -> None:
    """Steps done over time, one line for each system."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(9, 5))
    for one in results:
        if one.failure:
            continue
        at, done = zip(*one.progress, strict=True)
        plain, ours = one.name == "plain", one.name.startswith("keepstep")
        colour = "black" if plain else None
        axes.plot(
            at,
            done,
            label=one.title,
            color=colour,
            linewidth=2.2 if ours else 1.2,
            linestyle="--" if plain else "-",
        )
    axes.set_xlabel("seconds since the first step began")
    axes.set_ylabel("steps done")
    axes.grid(alpha=0.3)
    axes.legend(fontsize=8, loc="lower right")
    figure.tight_layout()
    figure.savefig(path, dpi=110)
    pyplot.close(figure)
