"""Compare `keepstep checkpoint export` with the whole state that a library gathers. See scripts/whole_state.py."""

from __future__ import annotations

import dataclasses
import json
import re
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import load_file

from keepstep.cli import main
from tests.transparent.harness import JobDescription, Kill, assert_continues, run_baseline, run_protected
from tests.transparent.test_checkpoints import step_of, without_replacements


@dataclasses.dataclass(frozen=True)
class Exported:
    """The newest checkpoint at a multiple of `step`. Which one that is depends on the job's recoveries.

    Attributes:
        behind: Matches the parameters that have had one update less.
        left_out: Matches the parameters that the export must name instead of writing them.
    """

    step: int
    behind: str = "^$"
    left_out: str = "^$"

    def recording(self, folder: Path, job: JobDescription) -> JobDescription:
        variables = {"WHOLE_STATE": str(folder), "WHOLE_EVERY": str(self.step)}
        return dataclasses.replace(job, environment={**job.environment, **variables})

    def saving(self, folder: Path, job: JobDescription) -> JobDescription:
        options = (*job.options, "--checkpoint-every", f"{self.step}steps")
        return dataclasses.replace(job, options=options, checkpoints=folder / "checkpoints")

    def compare(self, folder: Path) -> None:
        checkpoint = max(folder.glob("checkpoints/step-*/manifest.json")).parent
        saved = step_of(checkpoint)
        output = folder / "export"
        assert main.run(["checkpoint", "export", str(checkpoint), str(output), "--optimizer"]) == 0
        found = load_file(output / "model.safetensors")
        for file in output.glob("optimizer*"):
            found |= {name: tensor for name, tensor in load_file(file).items() if not name.endswith(".step")}
        before, after = (torch.load(folder / f"whole-{step}.pt") for step in (saved - 1, saved))
        expected = {
            name: (before if re.search(self.behind, name) else after)[name]
            for name in after
            if not re.search(self.left_out, name)
        }
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
        metadata = safe_open(output / "model.safetensors", "pt").metadata()
        weights = sorted(name for name in after if not name.startswith("state."))
        for kind, pattern in (("behind", self.behind), ("left_out", self.left_out)):
            listed = [name for name in json.loads(metadata.pop(kind, "[]")) if name.startswith("model.")]
            assert listed == [f"model.{name}" for name in weights if re.search(pattern, name)], kind
        assert metadata.keys() == {"format", "step"}, metadata


def check_export(folder: Path, job: JobDescription, exported: Exported) -> None:
    """Assert that the export equals what the same run gathers."""
    job = without_replacements(exported.recording(folder, exported.saving(folder, job)))
    outcome = run_protected(folder / "run", job)
    assert outcome.exit_code == 0, outcome.describe()
    exported.compare(folder)


def check_emergency_export(
    folder: Path, job: JobDescription, exported: Exported, *, lost: int, calls_per_step: int = 1
) -> None:
    """Assert that the checkpoint that the survivors save for the `lost` rank is exported, and resumes."""
    baseline = run_baseline(folder / "baseline", exported.recording(folder, job))
    job = dataclasses.replace(without_replacements(job), checkpoints=folder / "checkpoints")
    first = run_protected(folder / "first", job, [Kill(exported.step, ranks=(lost,), at="reduced")])
    assert list(folder.glob("checkpoints/*r/manifest.json")), first.describe()
    exported.compare(folder)
    second = run_protected(folder / "second", job, after=first)
    assert_continues(baseline, first, second, calls_per_step=calls_per_step)
