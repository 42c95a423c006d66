"""Redaction of secrets from diagnostics."""

from __future__ import annotations

import pytest

from keepstep.agent.logs.redact import Redactor


@pytest.mark.parametrize(
    "name", ["KEEPSTEP_TOKEN", "WANDB_API_KEY", "AWS_SECRET_ACCESS_KEY", "DB_PASSWORD", "HF_PAT"]
)
def test_values_of_secret_variables_are_redacted(name: str) -> None:
    redactor = Redactor("the-job-s-token")
    redactor.learn({name: "q8w7e6r5", "PATH": "/usr/bin", "EPOCHS": "100000000", "PWD": "/usr/bin"})
    cleaned = redactor.clean(b"x q8w7e6r5 /usr/bin 100000000 the-job-s-token y")
    assert cleaned == b"x *** /usr/bin 100000000 *** y"


@pytest.mark.parametrize(
    ("text", "hidden"),
    [
        ("https://me:hunter22@host/x", "hunter22"),
        ("Authorization: Bearer abcdef123456", "abcdef123456"),
        ("--api-key=abcdef123456", "abcdef123456"),
        ("train.py\0--api-key\0abcdef123456\0--lr\x001", "abcdef123456"),
        ('{"password": "abcdef123456"}', "abcdef123456"),
    ],
)
def test_secrets_are_redacted_by_pattern(text: str, hidden: str) -> None:
    assert hidden not in Redactor().clean_text(text)


def test_ordinary_lines_are_unchanged() -> None:
    for line in ("step 12 loss 0.4312", "tokens: 1234567890", "token count 1234567", "key error: 'lost key'"):
        assert Redactor().clean_text(line) == line
