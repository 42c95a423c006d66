"""Fine-tune a language model with Hugging Face Trainer. It runs unchanged under torchrun or `keepstep run`.

    pip install accelerate transformers
    keepstep run --nproc-per-node 2 --spares 1 examples/transparent/hf_trainer.py

Without --text it trains on a module of Python's standard library.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a causal language model on a text file.")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="name on the hub, or a directory")
    parser.add_argument("--text", type=Path, default=Path(argparse.__file__), help="a UTF-8 text file")
    parser.add_argument("--context", type=int, default=64, help="tokens per sequence")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--output", default="tuned", help="directory for checkpoints and the tuned model")
    options = parser.parse_args()
    on_cpu = not torch.cuda.is_available()
    arguments = TrainingArguments(
        options.output,
        use_cpu=on_cpu,
        ddp_backend="gloo" if on_cpu else "nccl",
        per_device_train_batch_size=2,
        max_steps=options.steps,
        logging_steps=5,
        eval_strategy="steps",
        eval_steps=20,
        save_steps=20,
        save_total_limit=1,
    )
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokens = tokenizer(options.text.read_text(encoding="utf-8"), verbose=False)["input_ids"]
    sequences = [
        tokens[at : at + options.context] for at in range(0, len(tokens) - options.context, options.context)
    ]
    rows = [{"input_ids": sequence, "labels": sequence} for sequence in sequences]
    model = AutoModelForCausalLM.from_pretrained(options.model)
    trainer = Trainer(
        model, arguments, train_dataset=rows[8:], eval_dataset=rows[:8], processing_class=tokenizer
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
