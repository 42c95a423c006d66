"""With `keepstep run` in front of TRL's command, a job with kills equals that command's own run."""

from __future__ import annotations

import dataclasses
import json

from tests.stacks.checks import MARKS
from tests.transparent.harness import check
from tests.transparent.test_launchers import KILLS, launched
from tests.transparent.test_libraries import LIBRARIES

pytestmark = MARKS


def test_trl_sft(tmp_path):
    from tests.transparent.scripts import tiny_lm

    tiny_lm.model().save_pretrained(tmp_path / "model")
    tiny_lm.tokenizer().save_pretrained(tmp_path / "model")
    (tmp_path / "data").mkdir()
    (tmp_path / "data/train.json").write_text(json.dumps([{"text": text} for text in tiny_lm.texts(56)]))
    config = {
        "model_name_or_path": str(tmp_path / "model"),
        "dataset_name": str(tmp_path / "data"),
        "output_dir": "run",
        "use_cpu": True,
        "bf16": False,
        "max_steps": 20,
        "save_strategy": "no",
        "report_to": "none",
    }
    (path := tmp_path / "sft.yaml").write_text(json.dumps(config))
    launcher = "trl sft --nproc_per_node 2 --master_port PORT --config"
    job = launched(launcher, path, preload=LIBRARIES, volatile=("*training_args.bin",), timeout_s=400)
    job = dataclasses.replace(job, environment={**job.environment, "HF_HOME": str(tmp_path / "cache")})
    assert "run/model.safetensors" in check(tmp_path, job, KILLS).files()
