"""Tokenizers in native code. A replacement keeps the vocabulary that its own setup has loaded."""

from __future__ import annotations

from typing import Any

from keepstep.patching.declarations import Integration
from keepstep.transparent.sandbox.native import FILL, READ, WRITE, FileFunction, register_file_functions
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types
from keepstep.transparent.snapshot.rules import KeepOwn, SnapshotRule, register_rule


class _FastTokenizers(SnapshotRule):
    """The vocabulary is constant and slow to read, but each call may change the padding and truncation."""

    why_rest_is_left_out = "the replacement has built the same tokenizer"
    needs_existing = True

    def capture(self, obj: Any) -> object:
        options = [
            None if option is None else tuple(sorted(option.items()))
            for option in (obj.padding, obj.truncation)
        ]
        return *options, obj.encode_special_tokens, obj.get_vocab_size(with_added_tokens=False)

    def restore(self, obj: Any, state: Any) -> None:
        padding, truncation, obj.encode_special_tokens, size = state
        if obj.get_vocab_size(with_added_tokens=False) != size:
            raise ValueError("the script's start-up has built another vocabulary")
        obj.no_padding()
        obj.no_truncation()
        if padding is not None:
            obj.enable_padding(**dict(padding))
        if truncation is not None:
            obj.enable_truncation(**dict(truncation))


def _declare_tokenizers() -> None:
    register_file_functions(
        "tokenizers",
        FileFunction("Tokenizer.save", 1, "path", WRITE),
        FileFunction("Tokenizer.from_file", 0, "path", READ),
        FileFunction("models.Model.save", 1, "folder", FILL),
    )
    register_rule("tokenizers.Tokenizer", _FastTokenizers())
    declare_types(Treatment.VALUE, "tokenizers.AddedToken")


def _declare_sentencepiece() -> None:
    register_file_functions(
        "sentencepiece", FileFunction("SentencePieceProcessor.LoadFromFile", 1, "arg", READ)
    )
    register_rule("sentencepiece.SentencePieceProcessor", KeepOwn())


INTEGRATIONS = (
    Integration(
        name="tokenizers",
        distributions=("tokenizers",),
        tested=("0.23",),
        purpose="Restores padding and truncation, and keeps warm-ups and drills from writing files.",
        declare=_declare_tokenizers,
    ),
    Integration(
        name="SentencePiece",
        distributions=("sentencepiece",),
        tested=("0.2",),
        purpose="Lets a replacement keep the tokenizer that its setup has loaded.",
        declare=_declare_sentencepiece,
    ),
    Integration(
        name="tiktoken",
        distributions=("tiktoken",),
        tested=(),
        purpose="Lets a replacement keep the tokenizer that its setup has loaded.",
        declare=lambda: declare_types(Treatment.PROCESS_LOCAL, "tiktoken.core.Encoding"),
    ),
)
