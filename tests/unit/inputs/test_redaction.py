"""Redaction of secrets from diagnostics."""

from __future__ import annotations

import dataclasses
import typing

import pytest

from keepstep.core import events
from keepstep.core.message import AgentEvent
from keepstep.inputs.redaction import TEXT_FIELDS, Redactor
from keepstep.wire.registry import TAGS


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
        ("401 for hf_" + "a1B2" * 9, "a1B2"),
        ("GET /x?X-Amz-Signature=0123456789abcdef0123&y=1", "0123456789abcdef"),
    ],
)
def test_secrets_are_redacted_by_pattern(text: str, hidden: str) -> None:
    assert hidden not in Redactor().clean_text(text)


def test_ordinary_lines_are_unchanged() -> None:
    for line in ("step 12 loss 0.4312", "tokens: 1234567890", "token count 1234567", "key error: 'lost key'"):
        assert Redactor().clean_text(line) == line


@pytest.mark.parametrize(
    "line", ["HF_TOKEN: <hidden 12ab34>", "hf_hub_download failed", "step 100000", "postgres://db/other"]
)
def test_what_only_resembles_a_secret_is_unchanged(line: str) -> None:
    redactor = Redactor()
    redactor.learn({"MAX_TOKENS": "100000", "DB_DSN": "postgres://db/one"}, ["--max-tokens", "100000"])
    assert redactor.clean_text(line) == line


def test_values_of_secret_options_are_redacted() -> None:
    redactor = Redactor()
    redactor.learn(
        {}, ["--api-key", "q8w7e6r5", "--db-password=t4y3u2i1", "--use-token", "--epochs", "1000000"]
    )
    assert redactor.clean_text("q8w7e6r5 t4y3u2i1 --epochs 1000000") == "*** *** --epochs 1000000"


@pytest.mark.parametrize("shown", ["q8w7+e6r5/t4y3u2", "q8w7%2Be6r5%2Ft4y3u2i1o0%3D", "q8w7%2Be6r5%2Ft4y"])
def test_secret_that_is_cut_short_or_in_a_url_is_redacted(shown: str) -> None:
    assert Redactor("q8w7+e6r5/t4y3u2i1o0=").clean_text(f"at {shown}; then") == "at ***; then"


def test_event_loses_secrets_in_its_text_but_keeps_its_names() -> None:
    def seen(detail: str) -> events.HealthSeen:
        signal = events.SignalSeen(node="10.0.0.5", source="s", kind="k", severity="info", detail=detail)
        return events.HealthSeen(node="10.0.0.5", signals=(signal,))

    redactor = Redactor()
    redactor.learn({"PRIVATE_IP": "10.0.0.5", "HF_TOKEN": "q8w7e6r5"})
    assert redactor.clean_event(seen("bad q8w7e6r5")) == seen("bad ***")


NAME_FIELDS = """address by check constant course covered_on digest drill_address lineage mirror name names node outcome
    parts path phase place readiness result shard signal source traits visible"""


def test_each_string_that_an_agent_sends_is_known_as_text_or_as_a_name() -> None:
    fields = {
        field.name
        for event in TAGS
        if issubclass(event, AgentEvent)
        for field in dataclasses.fields(event)
        if str in (hint := typing.get_type_hints(event)[field.name], *typing.get_args(hint))
    }
    assert "summary" in fields
    assert not fields - TEXT_FIELDS - set(NAME_FIELDS.split()), "add free text to TEXT_FIELDS"
