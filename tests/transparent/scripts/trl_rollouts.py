"""A trainer of TRL that generates with the stand-in for vLLM: `trl_rollouts.py GRPO|RLOO SETTINGS_AS_JSON [FLAG ...]`.

--doomed: The first spare dies once it has taken over a rank and received rollouts.
--lora: Only adapters are trained.
--turns: A function calls the colocated engine itself, and more often on rank 1, as a loop over tool calls does.
"""

import json
import os
import signal
import sys
from pathlib import Path

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "site-packages"))

import datasets
import peft
import rollout_marks
import tiny_lm
import transformers
import trl
import vllm
from marks import mark

seeds = []  # the stand-in starts each completion with the seed of its request


def reward(completion_ids, **_):
    mark("scoring")
    is_doomed = "--doomed" in sys.argv and os.environ.get("KEEPSTEP_WORKER") == "2"
    if is_doomed and not sys.modules["keepstep.transparent.sandbox"].active():
        os.kill(os.getpid(), signal.SIGKILL)
    seeds.append(completion_ids[0][0])
    return [sum(token % 7 for token in tokens) / 10 for tokens in completion_ids]


def take_turns(prompts, trainer):
    prompt_ids = trainer.processing_class(prompts)["input_ids"]
    requests = [{"prompt_token_ids": ids} for ids in prompt_ids]
    for turn in reversed(range(1 + trainer.args.process_index)):
        results = trainer.vllm_generation.llm.generate(requests, vllm.SamplingParams(max_tokens=12))
        completion_ids = [result.outputs[0].token_ids for result in results]
        if turn:  # the reward notes the last
            seeds.append(completion_ids[0][0])
    logprobs = [[-4.8] * len(ids) for ids in completion_ids]
    return {"prompt_ids": prompt_ids, "completion_ids": completion_ids, "logprobs": logprobs}


rollout_marks.install()
transformers.set_seed(0)
arguments = getattr(trl, f"{sys.argv[1]}Config")(
    "run",
    use_cpu=True,
    bf16=False,
    gradient_checkpointing=False,
    ddp_backend="gloo",
    per_device_train_batch_size=4,
    num_generations=4,
    max_completion_length=12,
    learning_rate=1e-3,
    beta=0.0,
    logging_steps=3,
    save_strategy="no",
    report_to="none",
    use_vllm=True,
    **json.loads(sys.argv[2]),
)
model = tiny_lm.model()
# TRL reads the configuration in this folder before it builds an engine.
model.name_or_path = os.path.join(os.path.dirname(rollout_marks.__file__), "tiny_config")
trainer = getattr(trl, f"{sys.argv[1]}Trainer")(
    model,
    reward,
    arguments,
    train_dataset=datasets.Dataset.from_dict({"prompt": tiny_lm.texts(16)}),
    eval_dataset=datasets.Dataset.from_dict({"prompt": tiny_lm.texts(4)}),
    processing_class=tiny_lm.tokenizer(),
    peft_config=peft.LoraConfig(task_type="CAUSAL_LM") if "--lora" in sys.argv else None,
    **({"rollout_func": take_turns} if "--turns" in sys.argv else {}),
)
trainer.train()
tiny_lm.write_history(trainer)
Path(f"seeds{arguments.process_index}.json").write_text(json.dumps(seeds))
