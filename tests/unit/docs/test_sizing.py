"""The tables of the sizing and cost pages follow from their formulas. A failure prints the rows to paste."""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks import budgets
from benchmarks.support.break_even import MAX_GPUS, break_even, cluster, smallest_paying_gpus
from keepstep.cli.main import run
from keepstep.sim.rates import CAUSES
from keepstep.tools.cost.analysis import goodput, hours
from keepstep.tools.cost.tables import format_break_even
from keepstep.worker.mirror import sizing

DOCS = Path(__file__).resolve().parents[3] / "docs"
NODE_GPUS = 8


class Job(NamedTuple):
    model: str
    parameters: float
    gpus: int
    step_s: float

    @property
    def gradient_bytes(self):
        return int(4 * self.parameters / self.gpus)

    @property
    def mirror(self):
        group_bytes = self.gradient_bytes // sizing.SLOTS
        group = sizing.GroupSize(state_bytes=3 * group_bytes, gradient_bytes=group_bytes)
        return sizing.estimate([group] * sizing.SLOTS, keeps_last_update=True)


def step_s(active_parameters):
    return 6 * active_parameters * 8192 / 400e12


DENSE = ((1, 8), (8, 8), (8, 32), (70, 64), (70, 512), (120, 64), (120, 512))
JOBS = [
    *(Job(f"{billions}B dense", billions * 1e9, gpus, step_s(billions * 1e9)) for billions, gpus in DENSE),
    *(Job("gpt-oss-120B", 117e9, gpus, time_s) for gpus in (64, 512) for time_s in (step_s(5.1e9), 4)),
]


def rounded(value):
    """Format with two significant digits."""
    return f"{float(f'{value:.2g}'):,g}"


def memory_rows():
    for job in JOBS:
        traffic_gb = NODE_GPUS * job.mirror.traffic_bytes / 1e9
        rate = traffic_gb / job.step_s
        yield (
            job.model,
            job.gpus,
            f"{rounded(job.step_s)} s",
            f"{NODE_GPUS * job.mirror.memory_bytes / 1e9:.0f} GB",
            f"{rounded(traffic_gb)} GB",
            f"{rounded(8 * rate)} Gbit/s" if job.gpus > NODE_GPUS else f"{rounded(rate)} GB/s to host memory",
        )


def wait_range(job, bytes_per_s):
    # The traffic can leave during the whole step, unless the gradients are final only at the barrier.
    early_s = max(0, job.mirror.traffic_bytes / bytes_per_s - job.step_s)
    waits_s = [early_s, max(early_s, job.gradient_bytes / bytes_per_s)]
    ends = [rounded(100 * wait_s / job.step_s) for wait_s in waits_s]
    return "–".join(dict.fromkeys(ends)) + "%"


def overhead_rows():
    for job in JOBS:
        if job.gpus > NODE_GPUS:
            waits = [wait_range(job, gbits * 1e9 / 8 / NODE_GPUS) for gbits in (400, 100, 25)]
            yield (job.model, job.gpus, f"{rounded(job.step_s)} s", *waits)


def break_even_rows():
    for gpus in (64, 256, 512, 1024, 2048, 16384):
        inputs, daly = cluster(gpus)
        overheads = [format_break_even(break_even(gpus, is_local=is_local)) for is_local in (False, True)]
        yield (
            f"{gpus:,}",
            hours(inputs.mttf_h),
            f"{1 - goodput(daly, inputs):.1%}",
            inputs.spares,
            *overheads,
        )


def size_rows():
    for overhead in (0.01, 0.03, 0.05):
        sizes = [smallest_paying_gpus(overhead, is_local=is_local) for is_local in (False, True)]
        yield (f"{overhead:.0%}", *(f"{rounded(gpus)} GPUs" for gpus in sizes))


def as_markdown(rows):
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in rows)


@pytest.mark.parametrize(
    ("rows", "page"),
    [
        (memory_rows, "deployment/sizing.md"),
        (overhead_rows, "reference/deployment/sizing-formulas.md"),
        (break_even_rows, "guides/cost-estimates.md"),
        (size_rows, "guides/cost-estimates.md"),
    ],
)
def test_sizing_table_matches_the_calculation(rows, page):
    table = as_markdown(rows())
    assert f"---|\n{table}\n\n" in (DOCS / page).read_text(encoding="utf-8"), table


def test_cost_guide_shows_the_output_of_its_command(capsys):
    guide = (DOCS / "guides/cost-estimates.md").read_text(encoding="utf-8")
    command, shown = re.search(r"\$ keepstep (cost .*?)\n(.*?)```", guide, re.DOTALL).groups()
    assert run(command.split()) == 0
    assert " ".join(shown.split()) in " ".join(capsys.readouterr().out.split())


def test_default_kinds_of_failure_are_those_of_llama_3():
    def share(*effects):
        return round(sum(count for _, effect, count in CAUSES if effect in effects) / 419, 2)

    inputs, _ = cluster(64)
    assert inputs.crashes == share("process", "hang")
    assert inputs.host_losses == share("node", "link")


def test_readme_has_the_sizes_from_which_protection_pays():
    sizes = {overhead: size.removesuffix(" GPUs") for overhead, size, _ in size_rows()}
    answer = f"**about {sizes['1%']} GPUs** if your overhead is 1%, and at {sizes['3%']} if it is 3%"
    assert answer in (DOCS.parent / "README.md").read_text(encoding="utf-8")


def test_guide_is_right_that_no_measured_job_with_a_mirror_pays():
    published = budgets.read_published()["gpu"]
    pays = any(smallest_paying_gpus(published[f"{job}_added"]) for job in ("vision_mirrored", "mirrored"))
    guide = (DOCS / "guides/cost-estimates.md").read_text(encoding="utf-8")
    assert (f"pays at no size up to {MAX_GPUS:,} GPUs" in guide) == (not pays)
