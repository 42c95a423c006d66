"""`Redactor`: removes the job's token and other secrets from diagnostics and events.

Secrets are recognized by value, taken from variables and options with names such as `*_TOKEN`, or by a few text
patterns. An agent redacts each event that it sends, because only it knows its node's variables, and the controller
redacts all other events. The ledger, the controller's log, webhooks and reports are made from events.
"""

from __future__ import annotations

import dataclasses
import itertools
import operator
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypeVar
from urllib.parse import quote_from_bytes

from keepstep.inputs.secret_values import SECRET_NAME, is_secret_name

# A shorter value is more likely a number or a flag, and redacting it would garble the text.
MIN_SECRET_BYTES = 6
# A message may be cut short inside a secret. A start of this length is taken for the secret.
MIN_START_BYTES = 12
REDACTED = b"***"
# The fields of events that hold free text. Names, addresses and paths must stay whole, even if a variable such as
# PRIVATE_IP has the same value.
TEXT_FIELDS = frozenset({
    "applied", "changed_inputs", "detail", "differences", "error", "evidence", "failure", "ignored", "machine_error",
    "message", "notices", "problem", "reason", "refusal", "rejection", "storage_error", "summary", "traceback",
    "uncontained_reason", "unrepeatable_reason", "unverified",
})  # fmt: skip

_Event = TypeVar("_Event")

_URL = re.compile(rb"(?P<head>[a-z][a-z0-9+.-]{1,20}://)[^\s/@:]{0,200}:[^\s/@]{1,200}@", re.I)
_BEARER = re.compile(rb"(?P<head>\bBearer\s+)[A-Za-z0-9._~+/=-]{6,}", re.I)
# A key without its last line is redacted up to the next quote, which may end a string in JSON.
_PRIVATE_KEY = re.compile(
    rb'(?P<head>-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----)(?:(?!-----END|\\*").){0,16384}', re.S
)
_NAMED = re.compile(
    rb"(?P<head>\b[A-Za-z0-9_-]{0,40}(?:token|secret|passwo?r?d|api[_-]?key|access[_-]?key)[\"']?\s{0,3}[=:\0]\s{0,3}[\"']?)"
    rb"(?!<hidden )[^\s\"',;&\0]{6,}",
    re.I,
)
# Tokens of well-known services, and the signature in a signed URL.
_KNOWN_FORM = re.compile(
    rb"(?P<head>\b(?:eyJ|hf_|sk-|gh[opsu]_|github_pat_|glpat-|xox[abp]-|AKIA|ASIA)|[?&][\w-]{0,20}(?i:sig|signature)=)"
    rb"(?=[\w.%-]{0,40}[A-Za-z0-9]{16})[\w.%-]+"
)


class Redactor:
    """Replaces known secrets and secret-like patterns in text."""

    def __init__(self, *secrets: str) -> None:
        self._secrets: tuple[bytes, ...] = ()  # longest first, because one secret may contain another
        self._add(secrets)

    def learn(self, environment: Mapping[str, str], arguments: Sequence[str] = ()) -> None:
        """Treat the values of variables and of the script's options as secrets, if their names suggest that."""
        named = [*environment.items(), *(word.partition("=")[::2] for word in arguments)]
        named += [
            pair
            for pair in itertools.pairwise(arguments)
            if re.fullmatch(r"--[\w.-]+ [^-].*", " ".join(pair))
        ]
        self._add(value for name, value in named if _is_secret(name, value))

    def clean(self, data: bytes) -> bytes:
        """Return `data` with secrets redacted."""
        data = self.clean_known(_PRIVATE_KEY.sub(rb"\g<head>" + REDACTED, data))
        for secret in self._secrets:
            data = _without_starts(data, secret)
        for pattern in (_URL, _BEARER, _NAMED, _KNOWN_FORM):
            data = pattern.sub(rb"\g<head>" + REDACTED, data)
        return data

    def clean_known(self, data: bytes) -> bytes:
        """Redact only whole known secrets. That is fast, and leaves a line such as `pad_token=<|pad|>` alone."""
        for secret in self._secrets:
            data = data.replace(secret, REDACTED)
        return data

    def clean_text(self, text: str) -> str:
        return self.clean(text.encode("utf-8", "surrogateescape")).decode("utf-8", "replace")

    def clean_event(self, event: _Event) -> _Event:
        """Return an event with secrets redacted from its `TEXT_FIELDS`, and from those of the records in it."""
        cleaned: _Event = self._clean_value(event, is_text=False)
        return cleaned

    def _clean_value(self, value: Any, *, is_text: bool) -> Any:
        if isinstance(value, tuple | list):
            items = [self._clean_value(item, is_text=is_text) for item in value]
            return value if items == list(value) else tuple(items)
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
            cleaned = {
                name: self._clean_value(old, is_text=name in TEXT_FIELDS) for name, old in fields.items()
            }
            return value if cleaned == fields else dataclasses.replace(value, **cleaned)
        if is_text and isinstance(value, Mapping):
            return {key: self._clean_value(item, is_text=True) for key, item in value.items()}
        if is_text and type(value) is str:  # a member of an enumeration is no free text
            return self.clean(value.encode(errors="backslashreplace")).decode(errors="replace")
        return value

    def _add(self, values: Iterable[str]) -> None:
        found = {value.encode("utf-8", "surrogateescape") for value in values}
        found = {value for value in found if len(value) >= MIN_SECRET_BYTES}
        in_urls = {quote_from_bytes(value, safe="").encode() for value in found}
        self._secrets = tuple(sorted({*self._secrets, *found, *in_urls}, key=len, reverse=True))


def _is_secret(name: str, value: str) -> bool:
    # An existing path (an SSH agent socket, a key file) is not secret and may appear in any stack.
    is_named = is_secret_name(name) or (SECRET_NAME.search(name) is not None and not value.isdecimal())
    return is_named and not (value.startswith("/") and os.path.exists(value))


def _without_starts(data: bytes, secret: bytes) -> bytes:
    """Redact each start of `secret`, unless it is a path, a URL or prose, whose start says nothing."""
    start, rest = secret[:MIN_START_BYTES], secret[MIN_START_BYTES:]
    if start not in data or re.search(rb"^/|[:\s]", start):
        return data
    first, *others = data.split(start)
    kept = [first]
    for other in others:
        matched = sum(1 for _ in itertools.takewhile(bool, map(operator.eq, other, rest)))
        kept.append(other[matched:])
    return REDACTED.join(kept)
