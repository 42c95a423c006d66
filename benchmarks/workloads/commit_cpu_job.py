"""A job of transparent.py: Trainer with a narrow Llama of 32 layers, which reports its training thread's CPU time."""

from __future__ import annotations

import functools
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import peft
import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import fully_shard

from benchmarks.workloads.turns import end_turn
from keepstep.transparent.collectives.issuer import Issuer
from keepstep.transparent.worker import TransparentWorker
from keepstep.worker.mirror.gradients import GradientLog

VOCABULARY = 512
ROWS = 2000
TOKENS = 8


class CpuReporter(transformers.TrainerCallback):
    """Divides each step's CPU time into Keepstep's in `optimizer.step()`, Keepstep's elsewhere, and the script's."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._spent_s = {"commit_s": 0.0, "elsewhere_s": 0.0}
        self._is_timing = False
        self._began_s = time.thread_time()
        for part, owner, name in (
            ("commit_s", TransparentWorker, "before_update"),
            ("commit_s", TransparentWorker, "after_update"),
            ("elsewhere_s", Issuer, "issue"),
            ("elsewhere_s", GradientLog, "_accumulated"),
        ):
            setattr(owner, name, self._timed(part, getattr(owner, name)))

    def _timed(self, part: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            if self._is_timing or threading.current_thread() is not threading.main_thread():
                return method(*args, **kwargs)
            self._is_timing = True
            began_s = time.thread_time()
            result = method(*args, **kwargs)
            self._spent_s[part] += time.thread_time() - began_s
            self._is_timing = False
            return result

        return call

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        script_s = time.thread_time() - self._began_s - sum(self._spent_s.values())
        end_turn(
            self._address, rank=args.process_index, step=state.global_step, script_s=script_s, **self._spent_s
        )
        self._spent_s = dict.fromkeys(self._spent_s, 0.0)
        self._began_s = time.thread_time()


def build_model(setup: str) -> Any:
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=64,
        intermediate_size=256,
        num_hidden_layers=32,
        num_attention_heads=2,
        use_cache=False,
    )
    model: Any = transformers.LlamaForCausalLM(config)
    if setup == "lora":
        return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    if setup == "fsdp":  # Accelerate has no FSDP on CPUs, so shard here and keep it from adding DDP
        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        for module in (*model.model.layers, model):
            fully_shard(module, mesh=mesh)
        model._is_accelerate_prepared = True
    return model


def main(address: str, setup: str) -> None:
    reporter = CpuReporter(address)
    torch.manual_seed(0)
    arguments = transformers.TrainingArguments(
        "checkpoints",
        use_cpu=True,
        ddp_backend="gloo",
        per_device_train_batch_size=1,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    model = build_model(setup)
    rows = [
        {"input_ids": row, "labels": list(row)} for row in torch.randint(VOCABULARY, (ROWS, TOKENS)).tolist()
    ]
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[reporter]).train()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2])
