"""An export has every module that training changes, or names it."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from keepstep.checkpoint.safetensors_export import SafetensorsExport
from keepstep.transparent.tensors.heap_storages import SMALL_BYTES
from tests.transparent.harness import JobDescription, Kill, assert_continues, run_baseline, run_protected
from tests.transparent.test_checkpoints import newest, step_of, without_replacements

pytestmark = pytest.mark.timeout(600)


def export(checkpoint: Path, folder: Path) -> tuple[dict, dict, str]:
    """Return the files beside the model's, what the script had at that step, and the warnings.

    Omits the tensors that the export calls too new, which must be small.
    """
    output = folder / checkpoint.name
    output.mkdir()
    plan = SafetensorsExport(checkpoint, with_optimizers=False)
    plan.write(output, lambda _: None)
    found = {file.stem: load_file(file) for file in output.iterdir()}
    assert found.pop("model").keys() == {"0.weight", "0.bias", "2.weight", "2.bias"}
    expected = torch.load(folder / f"expected-{step_of(checkpoint)}.pt")
    for path in json.loads(safe_open(output / "model.safetensors", "pt").metadata().get("ahead", "[]")):
        name = next(name for name in expected if path.startswith(f"{name}."))
        key = path.removeprefix(f"{name}.")
        found.get(name, {}).pop(key, None)
        assert expected[name].pop(key).nbytes <= SMALL_BYTES
    return found, {name: state for name, state in expected.items() if state}, "\n".join(plan.warnings)


def check_averages(folder: Path, layout: str, device: str) -> None:
    """Export a save by a survivor, and then a regular save of the job that has resumed from it."""
    job = JobDescription("averages.py", [layout, str(folder), device], checkpoints=folder / "checkpoints")
    job = without_replacements(job)
    baseline = run_baseline(folder / "baseline", job)
    first = run_protected(folder / "first", job, [Kill(5, ranks=(0,), at="reduced")])
    found, expected, warnings = export(newest(job), folder)
    if layout == "ddp":
        del expected["private"]
        assert "that only it had" in warnings
    else:
        sharded = expected.keys() - {"norm", "late"}
        assert all(f"{name} is left out" in warnings for name in sharded), warnings
        expected = {name: expected[name] for name in ("norm", "late")}
    torch.testing.assert_close(found, expected, rtol=0, atol=0)

    job = dataclasses.replace(job, options=(*job.options, "--checkpoint-every", "7steps"))
    second = run_protected(folder / "second", job, after=first)
    assert_continues(baseline, first, second)
    assert step_of(newest(job)) >= 7
    found, expected, warnings = export(newest(job), folder)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert "one update behind" in warnings and "\n" not in warnings, warnings


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_averages_are_exported_under_the_names_of_their_variables(tmp_path: Path, layout: str) -> None:
    check_averages(tmp_path, layout, "cpu")


def test_survivor_saves_while_its_script_frees_a_gradient(tmp_path: Path) -> None:
    job = without_replacements(JobDescription("clearing_gradients.py", checkpoints=tmp_path / "checkpoints"))
    run = run_protected(tmp_path / "run", job, [Kill(ranks=(1,), at="clearing", by=0)])
    assert "saved step 5" in run.console, run.describe()
    output = tmp_path / "export"
    output.mkdir()
    SafetensorsExport(newest(job), with_optimizers=False).write(output, lambda _: None)
    assert [file.name for file in output.iterdir()] == ["model.safetensors"]  # gradients are no weights
