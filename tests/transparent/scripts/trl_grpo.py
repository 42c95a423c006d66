"""TRL's GRPOTrainer: it samples completions, gathers their rewards, and reuses them for several steps."""

import datasets
import tiny_lm
import transformers
import trl


def distinct_words(completions, **_):
    return [sum(int(word[1:]) % 3 for word in set(text.split())) / 10 for text in completions]


transformers.set_seed(0)
arguments = trl.GRPOConfig(
    "run",
    use_cpu=True,
    bf16=False,
    ddp_backend="gloo",
    per_device_train_batch_size=4,
    num_generations=4,
    num_iterations=2,
    max_completion_length=6,
    max_steps=22,
    learning_rate=1e-2,
    logging_steps=3,
    save_strategy="no",
    report_to="none",
)
trainer = trl.GRPOTrainer(
    tiny_lm.model(),
    distinct_words,
    arguments,
    train_dataset=datasets.Dataset.from_dict({"prompt": tiny_lm.texts(16)}),
    processing_class=tiny_lm.tokenizer(),
)
trainer.train()
tiny_lm.write_history(trainer)
