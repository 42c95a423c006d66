"""TRL's SFTTrainer with LoRA and gradient checkpointing."""

import datasets
import peft
import tiny_lm
import transformers
import trl

transformers.set_seed(0)
arguments = trl.SFTConfig(
    "run",
    use_cpu=True,
    bf16=False,
    ddp_backend="gloo",
    per_device_train_batch_size=4,
    num_train_epochs=3,
    learning_rate=1e-2,
    logging_steps=3,
    save_strategy="no",
    report_to="none",
)
trainer = trl.SFTTrainer(
    tiny_lm.model(),
    arguments,
    train_dataset=datasets.Dataset.from_dict({"text": tiny_lm.texts(56)}),
    processing_class=tiny_lm.tokenizer(),
    peft_config=peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1),
)
trainer.train()
tiny_lm.write_history(trainer)
