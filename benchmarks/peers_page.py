"""Write docs/benchmarks/comparison.md and its chart from the results of peers.py."""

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

DOCS = Path(__file__).resolve().parent.parent / "docs" / "benchmarks"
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

COLUMNS = """\
| Column | Meaning |
|---|---|
| finish | Time from the start of the first step to the end of the last, without startup |
| ÷ plain | Ratio to the plain runs just before and after, which cancels drift in the machine's speed |
| goodput | Share of that time that the useful steps would take at the system's own pace before the first fault |
| recovery | Time from the signal to the end of the next step that no rank had finished before |
| recomputed | Finished steps that were repeated |
| step | Median step time before the first fault |
| identical | Whether every logged loss on every rank equals the baseline's, bit for bit. A killed rank may not log its last one. |
| memory | Peak of all processes together, with shared pages counted once |
| lines | Lines added or changed, compared with `benchmarks/comparison/train_plain.py` |
| others | CPU share used by unrelated programs. Above a few percent, the row's times are inflated. |
"""

SETTINGS = f"""\
Each system uses the best settings that we found. Batches are selected by step number, so no system needs sampler state. On
average, faults occur halfway between two checkpoints, for both intervals.

- **torchrun** polls for dead workers every 0.1 s. Its collectives time out after {TIMEOUT_S:.0f} s (default 30 minutes), which ends a
  hang. It then waits a fixed 30 s for a stopped process, so that one fault accounts for most of its time.
- **torchft** times out after 1 s, because two survivors can wait for each other when the third dies mid-message. Its heartbeat
  timeout is 1 s (default 5 s). A dead replica is restarted at once, and a stopped one is not replaced. Its spare trains too and
  takes a share of the cores, which it would not on its own device.
- **NVRx** times out after 2 s for the same reason and polls every 0.1 s. It has one reserve rank per fault and an external store,
  which survives rank 0. It kills a stopped rank after 7 s without progress (default 90 s).
- **Keepstep** uses its defaults, except for `--preload torch`.
"""

DESIGN_ADVANTAGES = """\
- **Checkpoints** survive the loss of every machine. Keepstep needs one live copy of each shard, so keep saving them.
- **torchrun** needs no spare and nothing beyond PyTorch. A Keepstep spare is a device that does not train.
- **torchft** continues with fewer replicas when no replacement is available, while Keepstep waits. It also offers DiLoCo and
  LocalSGD for slow links between sites.
- **NVRx** restarts within the process and is designed for large NCCL jobs. Here it runs on gloo, which it does not target.
"""


def rows(results: Sequence[Result]) -> list[tuple[Any, ...]]:
    """Return the table's rows. Ratios are empty without the plain run."""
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
    """Return remarks on a run that the table does not show."""
    notes = [f"{one.failure}."] if one.failure else []
    if one.losses and (share := data_share(one, plain)) < WHOLE:
        notes.append(f"trained on {share:.0%} of the data, because it continued with fewer ranks.")
    if one.other_runs:
        notes.append(f"other runs took {'; '.join(one.other_runs)}.")
    return notes


def better_than_ours(results: Sequence[Result], plain: Result) -> list[str]:
    """List the figures in which another system beats every Keepstep configuration after rounding."""
    ours = [one for one in results if one.name.startswith("keepstep") and not one.failure]
    peers = [
        one for one in results if one.name.split("-")[0] not in ("keepstep", "plain") and not one.failure
    ]
    # fmt: off
    kinds: tuple[tuple[str, str, Callable[[Iterable[float]], float], Callable[[Result], float]], ...] = (
        ("finishes sooner", "{:.2f} × the plain run", min, lambda one: to_plain(one, plain, "finish_s")),
        ("has higher goodput", "{:.0%}", max, lambda one: one.goodput(steps_of(one))),
        ("recovers sooner", "{:.2f} s", min, lambda one: median(one.recoveries_s)),
        ("recovers sooner at p95", "{:.2f} s", min, p95),
        ("has shorter steps without failures", "{:.2f} × the plain run", min, lambda one: to_plain(one, plain, "step_s")),
        ("trains on more tokens per second", "{:.2f} × the plain run", max, lambda one: to_plain(one, plain, "tokens_per_s")),
        ("needs less memory", "{:.0f} MB", min, lambda one: one.peak_bytes / 1e6),
        ("needs fewer changed lines", "{:.0f}", min, lambda one: one.lines),
    )
    # fmt: on
    found = []
    for what, form, better, value in kinds:
        our_best = better(map(value, ours))
        for peer in peers:
            theirs, text, our_text = value(peer), form.format(value(peer)), form.format(our_best)
            if better((theirs, our_best)) == our_best or text == our_text:
                continue
            share = data_share(peer, plain)
            part = f", with {share:.0%} of the data" if share < WHOLE else ""
            found.append(f"- {peer.title} {what}: {text}{part}; Keepstep at best {our_text}.")
    return found


def targets(done: Mapping[str, Result]) -> list[str]:
    """List each target and whether it was met. Requires `enough(done)`."""
    found = figures(done)
    ratio, ours_s = found["finish_ratio_keepstep"], found["keepstep_s"]
    lines = [
        f"- {status(ratio <= FINISH_RATIO)} Keepstep finishes within {FINISH_RATIO:.2f} × the plain run: {ratio:.3f} ×."
    ]
    for system, factor in FASTER.items():
        if f"{system}_s" in found:
            theirs, theirs_s = found[f"finish_ratio_{system}"], found[f"{system}_s"]
            lines += [
                f"- {status(theirs > FINISH_RATIO)} {system} takes longer than that: {theirs:.3f} ×.",
                f"- {status(theirs_s >= factor * ours_s)} Keepstep recovers at least {factor} × faster than {system}: "
                f"{theirs_s / ours_s:.1f} × ({ours_s:.2f} s and {theirs_s:.2f} s).",
            ]
        else:
            lines.append(f"- **No figure:** {system} did not finish in this run.")
        for one in best(done, system):
            if (share := data_share(one, done["plain"])) < WHOLE:
                own_s = median(one.recoveries_s)
                lines.append(
                    f"  - Excluded because it trained on {share:.0%} of the data: {one.title}: "
                    f"{to_plain(one, done['plain'], 'finish_s'):.3f} ×, and {own_s / ours_s:.1f} × ({own_s:.2f} s)."
                )
    return lines


def best_configurations(done: Mapping[str, Result]) -> str:
    """Name the configurations of Keepstep that the targets use, which may differ."""
    ours = best(done, "keepstep")
    finish = min(ours, key=lambda one: to_plain(one, done["plain"], "finish_s"))
    recovery = min(ours, key=lambda one: median(one.recoveries_s))
    return f'The finish time is that of "{finish.title}", and the recovery time that of "{recovery.title}".'


def status(met: bool) -> str:
    return "**Met:**" if met else "**Missed:**"


def steps_of(one: Result) -> int:
    """Return the number of steps that a run finished."""
    return len({name.split("/")[0] for name in one.losses})


def p95(one: Result) -> float:
    return percentile(one.recoveries_s, 0.95)


def enough(done: Mapping[str, Result]) -> bool:
    """Return whether the plain run, Keepstep and at least one other system finished."""
    finished = {name.partition("-")[0] for name, one in done.items() if not one.failure}
    return {"plain", "keepstep"} < finished


def write(
    done: Mapping[str, Result], titles: Mapping[str, str], plan: dict[str, Any], folder: Path = DOCS
) -> None:
    """Write the page and the chart. Requires `enough(done)`; `titles` includes systems not yet run."""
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
    text = page(
        plan,
        table=body,
        recoveries=faults,
        notes=notes,
        goals=[*targets(done), "", best_configurations(done)],
        advantages=better_than_ours(results, plain),
    )
    (folder / PAGE.name).write_text(text, encoding="utf-8")


def page(
    plan: dict[str, Any],
    *,
    table: list[str],
    recoveries: list[str],
    notes: list[str],
    goals: list[str],
    advantages: list[str],
) -> str:
    """Assemble the page from the lines of its sections."""
    machine = plan["versions"]
    blocks = [
        "# Comparison",
        f"Each system trains a GPT with 4.8 million parameters on Python's standard library, with {RANKS} ranks, "
        f"{plan['steps']} steps and {len(plan['faults'])} faults at the same steps: {', '.join(plan['faults'])}.",
        "Each row is a single run, so small differences mean nothing. The plain job ran after every second system, and its "
        "row is the median run. Steps are short, one line of text per rank. Every recovery includes a retried step, so "
        "longer steps would narrow the differences. This page is generated by `python benchmarks/peers.py`.",
        "\n".join(table),
        "![Steps completed over time](comparison.png)",
        "Time from each fault to the next new step:",
        "\n".join(recoveries),
        *(["Notes:", "\n".join(notes)] if notes else []),
        "## Targets",
        "The targets were set before the run. Each figure uses the system's best configuration for that figure, among "
        "those that train on all the data.",
        "\n".join(goals),
        "## Where other systems are better",
        "In this run:",
        "\n".join(advantages or ["- Nothing."]),
        "By design:",
        DESIGN_ADVANTAGES,
        "## Method",
        f"All processes shared {machine['cores']} cores ({machine['processor']}) and {machine['memory']} of memory, with gloo "
        f"on {machine['system'].partition('-')[0]}. Versions: Python {machine['python']}, torch {machine['torch']}, "
        f"Keepstep {machine['keepstep']}, {', '.join(plan['peers'])}. Seeds: 1 for model and data, {plan['seed']} for fault "
        "timing. The benchmark runs only on CPUs, so it says nothing about MFU, NCCL or GPU startup.",
        SETTINGS,
        COLUMNS,
    ]
    return "\n\n".join(block.rstrip() for block in blocks) + "\n"


def draw(results: Sequence[Result], path: Path) -> None:
    """Plot completed steps over time, one line per system."""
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
