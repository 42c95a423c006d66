"""Hugging Face Trainer with a small Llama in bf16: `with_trainer.py [lora]`."""

import sys

import torch
import transformers

from tests.cuda.gpu.scripts import models

transformers.set_seed(0)
torch.use_deterministic_algorithms(True)
config = transformers.LlamaConfig(
    vocab_size=models.VOCABULARY,
    hidden_size=128,
    intermediate_size=256,
    num_hidden_layers=2,
    num_attention_heads=2,
    attention_dropout=0.1,
    use_cache=False,
)
model = transformers.LlamaForCausalLM(config)
model.lm_head.register_forward_hook(lambda module, inputs, output: models.backward_mark(output))
if "lora" in sys.argv:
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))
arguments = transformers.TrainingArguments(
    "output",
    per_device_train_batch_size=4,
    max_steps=20,
    learning_rate=1e-3,
    bf16=True,
    ddp_find_unused_parameters=False,
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
)
samples = [{"input_ids": tokens, "labels": tokens} for tokens, _ in models.dataset("gpt")]
transformers.Trainer(model, arguments, train_dataset=samples).train()
torch.distributed.destroy_process_group()
