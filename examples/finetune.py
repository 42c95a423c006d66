"""Fine-tune a pretrained language model with Accelerate, gradient accumulation and a streaming dataset.

    pip install accelerate datasets transformers
    keepstep run --nproc-per-node 2 --spares 1 examples/finetune.py --text 'corpus/*.txt' --output tuned
    keepstep prove --kill rank=1,step=3 --kill rank=0,step=6 --kill rank=1,step=9 examples/finetune.py

Without --text it trains on the source code of Python's standard library. By default
it tunes only the last transformer block.
"""

from __future__ import annotations

import argparse
import sysconfig
from typing import Any

import torch
from accelerate import Accelerator
from datasets import Dataset, IterableDataset
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import keepstep


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Fine-tune a causal language model on text files.")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="name on the hub, or a directory")
    parser.add_argument("--text", default=f"{sysconfig.get_path('stdlib')}/*.py", help="glob of text files")
    parser.add_argument("--steps", type=int, default=12, help="optimizer updates")
    parser.add_argument("--accumulate", type=int, default=2, help="micro-batches per update")
    parser.add_argument("--batch", type=int, default=1, help="sequences per rank and micro-batch")
    parser.add_argument("--context", type=int, default=64, help="tokens per sequence")
    parser.add_argument("--blocks", type=int, default=1, help="tune the last N blocks; 0: the whole model")
    parser.add_argument("--output", help="directory for the tuned model")
    return parser.parse_args()


def token_stream(pattern: str, tokenizer: Any, context: int) -> IterableDataset:
    """Stream the files as shuffled sequences of `context` tokens."""

    def pack(lines: dict[str, list[str]]) -> dict[str, list[list[int]]]:
        tokens = tokenizer("\n".join(lines["text"]), verbose=False)["input_ids"]
        starts = range(0, len(tokens) - context + 1, context)
        return {"input_ids": [tokens[start : start + context] for start in starts]}

    sequences = Dataset.from_text(pattern, streaming=True).map(pack, batched=True, remove_columns="text")
    return sequences.shuffle(seed=0, buffer_size=256).with_format("torch")


def main() -> None:
    arguments = parse_arguments()
    run = keepstep.init(backend="auto")  # before Accelerator(), which then uses this process group
    accelerator = Accelerator(
        cpu=run.device.type == "cpu",
        gradient_accumulation_steps=arguments.accumulate,
        step_scheduler_with_optimizer=False,
    )
    torch.manual_seed(run.rank)

    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    model = AutoModelForCausalLM.from_pretrained(arguments.model).train()
    if arguments.blocks:
        blocks = next(module for module in model.modules() if isinstance(module, torch.nn.ModuleList))
        model.requires_grad_(False)
        blocks[-arguments.blocks :].requires_grad_(True)
    optimizer = torch.optim.AdamW(
        [one for one in model.parameters() if one.requires_grad], lr=5e-5, fused=True
    )
    scheduler = get_linear_schedule_with_warmup(optimizer, arguments.steps // 10, arguments.steps)
    loader = DataLoader(token_stream(arguments.text, tokenizer, arguments.context), arguments.batch)
    model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    run.protect(model=model, optimizer=optimizer, scheduler=scheduler)

    for step in run.steps(loader, until=arguments.steps):
        with step as batch, accelerator.accumulate(model):
            loss = model(**batch, labels=batch["input_ids"]).loss
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                run.report(loss=loss.item())
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                if run.live:
                    accelerator.print(f"step {step.number}: loss {loss.item():.4f}")

    def save() -> None:
        accelerator.unwrap_model(model).save_pretrained(arguments.output)
        tokenizer.save_pretrained(arguments.output)

    if arguments.output:
        run.finish(save)


if __name__ == "__main__":
    main()
