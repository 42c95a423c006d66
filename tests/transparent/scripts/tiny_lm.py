"""A tokenizer, texts and a language model that are small enough for tests."""

import random

import tokenizers
import transformers

WORDS = ["<eos>", "<unk>", *(f"w{number}" for number in range(126))]


def tokenizer():
    core = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<unk>")
    )
    core.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<eos>", pad_token="<unk>")


def texts(count):
    return [" ".join(random.choices(WORDS[2:], k=random.randrange(5, 15))) for _ in range(count)]


def model():
    config = transformers.LlamaConfig(
        vocab_size=len(WORDS),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        attention_dropout=0.1,
        eos_token_id=0,
        pad_token_id=1,
    )
    return transformers.LlamaForCausalLM(config)


def write_history(trainer):
    """Write what the trainer has logged, apart from timings."""
    with open(f"history{trainer.args.process_index}.txt", "w") as out:
        for entry in trainer.state.log_history:
            print({k: v for k, v in entry.items() if "time" not in k and "second" not in k}, file=out)
