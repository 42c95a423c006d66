"""TRL's trainer with PEFT, a fast tokenizer, Arrow datasets and evaluation. It builds on Trainer and Accelerate."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import random

import datasets
import peft
import tokenizers
import torch
import transformers
import trl
from torch.optim.optimizer import register_optimizer_step_pre_hook

torch.set_num_threads(1)
transformers.set_seed(0)
words = ["<eos>", "<unk>", *(f"w{i}" for i in range(60))]
core = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}, "<unk>"))
core.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<eos>", pad_token="<unk>")
texts = [" ".join(random.choices(words[2:], k=random.randrange(5, 15))) for _ in range(16)]
data = datasets.Dataset.from_dict({"text": texts}).train_test_split(4, seed=0)
config = transformers.LlamaConfig(
    vocab_size=len(words), hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2
)
arguments = trl.SFTConfig(
    "run",
    use_cpu=True,
    bf16=False,
    num_train_epochs=2,
    per_device_train_batch_size=4,
    learning_rate=1e-2,
    logging_steps=1,
    eval_strategy="epoch",
    save_strategy="no",
    report_to="none",
)
trainer = trl.SFTTrainer(
    transformers.LlamaForCausalLM(config),
    arguments,
    train_dataset=data["train"],
    eval_dataset=data["test"],
    processing_class=tokenizer,
    peft_config=peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1),
)
register_optimizer_step_pre_hook(lambda *_: commit())
trainer.train()
report([line.get("loss") or line.get("eval_loss") for line in trainer.state.log_history])
