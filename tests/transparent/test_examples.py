"""The unmodified examples pass their drills and survive a kill."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills
from tests.transparent.test_libraries import LIBRARIES, LIGHTNING, TIMINGS

EXAMPLES = Path(__file__).resolve().parents[2] / "examples" / "transparent"


@pytest.fixture(scope="module")
def tiny_model(tmp_path_factory):
    from tests.transparent.scripts import tiny_lm

    folder = tmp_path_factory.mktemp("model")
    tiny_lm.model().save_pretrained(folder)
    tiny_lm.tokenizer().save_pretrained(folder)
    (folder / "text").write_text(" ".join(tiny_lm.texts(200)))
    return folder


def test_plain_example(tmp_path):
    check(
        tmp_path,
        JobDescription(EXAMPLES / "plain.py", ["--epochs", "2"], preload=None),
        [Drills(), Kill(9, ranks=(0,))],
    )


def test_trainer_example(tmp_path, tiny_model):
    arguments = ["--model", str(tiny_model), "--text", str(tiny_model / "text"), "--steps", "16"]
    check(
        tmp_path,
        JobDescription(EXAMPLES / "hf_trainer.py", arguments, preload=LIBRARIES, volatile=TIMINGS),
        [Drills(), Kill(3)],
    )


def test_lightning_example(tmp_path):
    job = JobDescription(
        EXAMPLES / "lightning_trainer.py",
        ["--epochs", "2"],
        preload=LIGHTNING,
        ignored=["*tfevents*"],
        volatile=["*.ckpt"],  # each holds its own absolute path
    )
    check(tmp_path, job, [Drills(), Kill(9, ranks=(0,))])
