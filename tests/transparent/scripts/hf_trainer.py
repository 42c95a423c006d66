"""Hugging Face Trainer with accumulation, evaluation, rotating checkpoints and the best model at the end."""

import os
import sys

import datasets
import peft
import tiny_lm
import transformers
from marks import mark


class Marks(transformers.TrainerCallback):
    def on_prediction_step(self, *args, **kwargs):
        mark("evaluation")


class Trainer(transformers.Trainer):
    def _save_optimizer_and_scheduler(self, output_dir):
        mark("saving")  # the weights are written, the rest of the checkpoint is not
        super()._save_optimizer_and_scheduler(output_dir)


def metrics(prediction):
    return {"accuracy": float((prediction.predictions.argmax(-1) == prediction.label_ids).mean())}


transformers.set_seed(1)
tokenizer, model = tiny_lm.tokenizer(), tiny_lm.model()
data = datasets.Dataset.from_dict({"text": tiny_lm.texts(120)})
data = data.map(lambda rows: tokenizer(rows["text"]), batched=True, remove_columns="text")
if "--peft" in sys.argv:
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))
arguments = transformers.TrainingArguments(
    "run",
    use_cpu=True,
    ddp_backend="gloo",
    per_device_train_batch_size=4,
    per_device_eval_batch_size=4,
    gradient_accumulation_steps=2,
    max_steps=25 + 30 * ("--long" in sys.argv) - 20 * ("--short" in sys.argv),
    learning_rate=3e-3,
    warmup_steps=4,
    logging_steps=3,
    eval_strategy="steps",
    eval_steps=5,
    save_steps=5,
    save_total_limit=1 if "--keep-one" in sys.argv else 2,
    load_best_model_at_end="--keep-one" not in sys.argv,
    report_to="none",
    dataloader_num_workers=2 if "--workers" in sys.argv else 0,
    dataloader_persistent_workers="--workers" in sys.argv,
)
trainer = Trainer(
    model,
    arguments,
    data_collator=transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
    train_dataset=data.select(range(104)),
    eval_dataset=data.select(range(104, 120)),
    processing_class=tokenizer,
    compute_metrics=metrics,
    callbacks=[Marks()],
)
if "--full-walks" in sys.argv:
    sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))
    import full_walks

    full_walks.install()
resumes = "--resume" in sys.argv and os.path.isdir("run")
last = transformers.trainer_utils.get_last_checkpoint("run") if resumes else None
trainer.train(resume_from_checkpoint="--continue" in sys.argv or last)
mark("after the loop")
trainer.save_model("final")
tiny_lm.write_history(trainer)
