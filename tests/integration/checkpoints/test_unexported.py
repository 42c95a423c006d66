"""The export of a model-aware job has its registered modules, and names all other weights."""

import json

import pytest
from safetensors import safe_open

from keepstep.cli import main
from tests.integration import jobs


@pytest.mark.timeout(300)
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_each_average_is_exported_or_named(tmp_path, capsys, layout):
    saved, output = tmp_path / "saved", tmp_path / "out"
    options = ["--checkpoint-dir", str(saved), "--checkpoint-every", "4steps"]
    job = jobs.run_job(
        tmp_path / "run", [str(jobs.SCRIPT.with_name("averaged.py")), layout], ranks=2, options=options
    )
    assert job.status == 0, job.output
    assert main.run(["checkpoint", "export", str(saved), str(output)]) == 0
    assert {file.stem for file in output.iterdir()} == {"model", "ema"}
    names = ["own", "shadow", "trainer.callbacks.0.target"]
    assert json.loads(safe_open(output / "ema.safetensors", "pt").metadata()["unexported"]) == names
    [warning] = capsys.readouterr().err.splitlines()
    assert ", ".join(names) in warning
