"""Released command lines and pod templates keep their meaning, or Keepstep says how to get it back."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import Mock

import pytest

from keepstep.cli.main import run
from keepstep.tools.prove import runs
from tests.compat.command_lines import (
    KUBERNETES,
    LINES,
    OUTCOMES_FILE,
    SLURM,
    TEMPLATES_FILE,
    LineOutcome,
    observe,
    template_effects,
)
from tests.compat.record import releases


@dataclass(frozen=True, slots=True, kw_only=True)
class Remedy:
    """The advice that Keepstep prints, and the line that follows it."""

    advice: str
    line: str


# For the lines about which two releases disagree.
REMEDIES = {
    "srun 2 run --spares 0 train.py --out runs": Remedy(
        advice="add --standalone", line="srun 2 run --spares 0 --standalone train.py --out runs"
    ),
    "srun 2 run --spares 0 train.py --out runs/{task}": Remedy(
        advice="give srun --ntasks=1 and add --nproc-per-node 2",
        line="srun 1 run --spares 0 --nproc-per-node 2 train.py --out runs/{task}",
    ),
    f"{SLURM} --sbatch=--gres=gpu:8 train.py": Remedy(
        advice="add --nproc-per-node 1", line=f"{SLURM} --sbatch=--gres=gpu:8 --nproc-per-node 1 train.py"
    ),
    **{
        f"{command} train.py -- -x": Remedy(
            advice="put another -- before the script", line=f"{command} -- train.py -- -x"
        )
        for command in ("run --spares 0", SLURM, KUBERNETES)
    },
}


@pytest.mark.integration
@pytest.mark.parametrize("line", LINES)
def test_line_does_what_it_did_in_each_release(line: str) -> None:
    files = [path for folder in releases() for path in folder.glob(OUTCOMES_FILE)]
    recorded = [LineOutcome(**json.loads(path.read_text())[line]) for path in files]
    accepted = [outcome for outcome in recorded if outcome.exit_code == 0]
    today = observe(line)
    assert today == accepted[-1], today.console
    if recorded[-1].exit_code:
        assert "warning" in today.console
    if others := [outcome for outcome in accepted if outcome != today]:
        remedy = REMEDIES[line]
        assert remedy.advice in today.console
        remedied = observe(remedy.line)
        assert others == [remedied] * len(others)
        assert remedy.advice not in remedied.console


@pytest.mark.parametrize("release", releases()[2:], ids=lambda folder: folder.name)  # since 0.3.0
def test_released_pod_templates_have_the_same_effects(release: Path) -> None:
    recorded = set((release / TEMPLATES_FILE).read_text().splitlines())
    assert recorded
    assert not recorded - set(template_effects(release))


def test_prove_can_compare_the_whole_run(monkeypatch: pytest.MonkeyPatch) -> None:
    run_proof = Mock(return_value=runs.Proof(steps=99, identical=True))
    monkeypatch.setattr(runs, "run_proof", run_proof)
    assert run(["prove", "--kill", "rank=1,step=4", "--compare-steps", "0", __file__]) == 0
    assert run_proof.call_args.args[0].max_steps == math.inf
