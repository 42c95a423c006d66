"""torchtitan recovers exactly, with its default loader and its own checkpoints."""

from __future__ import annotations

import dataclasses
import importlib.util
import json
import random
import shutil

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.transparent.harness import JobDescription, Kill, Stop, run_baseline
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle

pytestmark = MARKS

FLAGS = """--model.flavor small --model.hf_assets_path tokenizer --training.dataset_path texts
    --training.seq_len 16 --training.local_batch_size 2 --lr_scheduler.warmup_steps 2 --metrics.log_freq 1
    --debug.seed 0 --checkpoint.enable --checkpoint.interval 10 --checkpoint.keep_latest_k 3"""
PRELOAD = (
    *("datasets", "torch._inductor.compile_fx", "torch.utils.tensorboard"),
    *("torch.distributed.checkpoint", "torch.distributed.pipelining"),
)
LLAMA = "--model.name llama3"
EXPERTS = "--model.name qwen3 --parallelism.expert_parallel_degree 2"


def inputs(ranks=2):
    """Return a tokenizer, and texts that last for about 16 steps."""
    words, generator = [f"w{number}" for number in range(60)], random.Random(0)
    vocabulary = {word: index for index, word in enumerate(["<s>", "</s>", *words])}
    files = {
        "tokenizer/tokenizer.json": {
            "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "w0"},
            "pre_tokenizer": {"type": "Whitespace"},
        },
        "tokenizer/tokenizer_config.json": {"bos_token": "<s>", "eos_token": "</s>"},
        "texts/train.json": [{"text": " ".join(generator.choices(words, k=25))} for _ in range(20 * ranks)],
    }
    return {name: json.dumps(content).encode() for name, content in files.items()}


def titan(model, steps):
    return JobDescription(
        SCRIPTS / "titan.py",
        f"{FLAGS} {model} --training.steps {steps}".split(),
        preload=PRELOAD,
        environment={"HF_DATASETS_CACHE": "cache"},
        inputs=inputs(),
        volatile=["*/.metadata"],  # it has a random id
        ignored=["cache/*"],
    )


class TestLlama(LifeCycle):
    job = dataclasses.replace(titan(LLAMA, 70), options=("--checkpoint-every", "8steps"))
    plan = (
        Drills(step=6),
        Kill(21),
        Kill(ranks=(0,), at="saved"),
        Stop(32, saved=True),
        Kill(36, at="reduced"),
        MIGRATION,
    )


def test_checkout_that_loads_its_own_checkpoint_recovers_exactly(tmp_path):
    """Outside site-packages, the library's globals are part of the snapshot."""
    (installed,) = importlib.util.find_spec("torchtitan").submodule_search_locations
    shutil.copytree(installed, tmp_path / "checkout" / "torchtitan")
    script = shutil.copy(SCRIPTS / "titan.py", tmp_path / "checkout")
    earlier = run_baseline(
        tmp_path / "earlier", titan(f"{LLAMA} --checkpoint.no-last-save-model-only", 3)
    ).outputs
    saved = {
        str(path.relative_to(earlier)): path.read_bytes() for path in earlier.glob("outputs/checkpoint/*/*")
    }
    job = dataclasses.replace(titan(LLAMA, 29), script=script, inputs=inputs() | saved)
    outcome = check_exact_recoveries(tmp_path, job, Kill(19), Kill(21, ranks=(0,)))
    assert outcome.announcements[-1].step == 26


def test_expert_parallelism_recovers_exactly(tmp_path):
    check_exact_recoveries(tmp_path, titan(EXPERTS, 40), Kill(21, ranks=(0,)), Kill(at="reduced"))
