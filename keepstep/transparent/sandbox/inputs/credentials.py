"""Recognizes credentials among small files. They expire and are secret, so they are read afresh and never stored.

The patterns are narrower than those for environment variables: a training job is full of tokens and keys that are
no secrets, and the edit of a file that is taken for a credential is only listed, not undone.
"""

from __future__ import annotations

import functools
import os
import re

from keepstep.worker.process.inputs.setup_inputs import holds_settings

MAX_CREDENTIAL_BYTES = 16 << 10
_CREDENTIAL_PATH = re.compile(
    r"""/\.?(secrets?|credentials|ssh|aws|kube|gnupg)/
    | /[^/]*(secret|credential|passw|api[-_]?key|access[-_]?key|service[-_]?account|kubeconfig|cookie)[^/]*$
    | [/._-](token|key|auth|creds|stored_tokens)(\.(txt|json|ya?ml|toml))?$
    | \.(pem|crt|p12|pfx|jwt|keytab|netrc|pgpass|s3cfg|boto)$
    | /(\.env(\.\w+)?|id_(rsa|ecdsa|ed25519)|krb5cc\w*|x509up\w*)$""",
    re.IGNORECASE | re.VERBOSE,
)
# A search for these words is much faster than `_SECRET`, and rules out most files.
_HINTS = (b"key", b"secret", b"pass", b"token", b"://", b"bearer", b"eyj", b"hf_", b"sk-", b"ghp_", b"akia")
_SECRET = re.compile(
    rb"""-----BEGIN[A-Z ]*PRIVATE\ KEY-----[^-]*
    | ://[^\s/:@]{1,200}:[^\s/@]{1,200}@
    | \b(eyJ|hf_|sk-|ghp_|AKIA|Bearer\ )(?=[\w.-]{0,40}[A-Za-z0-9]{16})[\w.-]+
    | (?i:
        ( (api|access|account|secret|private|license|wandb)[-_]?key | secret | passw(or)?d | passphrase
        | (\b|(api|auth|access|refresh|session|bearer|id|sas|hf|hub|wandb|github|slack)[-_]?)token )
        ["']?[ \t]*[:=][ \t]*["']?
        (?!(null|none|true|false|\d{1,6})\b|[$<\[{])[^\s"',]{4,}
    )""",
    re.VERBOSE,
)
_RANDOM_WORD = re.compile(rb"(?=.*\d)(?=.*[A-Za-z])[\w.+=-]{0,40}[A-Za-z0-9]{24}[\w.+/=-]*")


def is_credential(name: str, data: bytes) -> bool:
    """Return whether a small file is a credential as a whole, unlike a configuration with a secret in it."""
    if _CREDENTIAL_PATH.search(f"/{name}"):
        return True
    return not holds_settings(name) and has_credential_form(data)


def has_credential_form(data: bytes) -> bool:
    """Judge a file by its contents alone."""
    if len(data) > MAX_CREDENTIAL_BYTES:
        return False
    if data.startswith(b"-----BEGIN CERTIFICATE-----"):
        return True
    return _RANDOM_WORD.fullmatch(data.strip()) is not None or without_secrets(data) != data


@functools.cache
def digest_key() -> bytes:
    """Return a key that all of the job's processes have, and that no checkpoint holds."""
    return b"credentials/" + os.environb.get(b"KEEPSTEP_TOKEN", b"")


def without_secrets(data: bytes) -> bytes:
    """Return the contents of a file with everything removed that looks like a secret."""
    lowered = data.lower()
    return _SECRET.sub(b"", data) if any(hint in lowered for hint in _HINTS) else data
