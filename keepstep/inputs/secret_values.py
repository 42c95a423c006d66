"""Recognize secrets among variables, arguments and settings, by their names and their looks."""

from __future__ import annotations

import hashlib
import re

SECRET_NAME = re.compile(
    r"TOKEN(?!IZ)|SECRET|PASS(WORD|WD|PHRASE)|CREDENTIAL|PRIVATE|API_?KEY|ACCESS_?KEY|COOKIE|"
    r"_(KEY|PWD|AUTH|PAT|DSN)$|^(KEY|AUTH)$",
    re.I,
)
_MAX_SHOWN_CHARS = 200
CONCEALED = re.compile(r"<hidden [0-9a-f]{6}>")
# A web address, a password in any other address, an HTTP credential, or a long random word.
_SECRET_TEXT = re.compile(r"https?://|:[^\s/]*@|\b(Bearer|Basic) |[A-Za-z0-9]{24}")
_ASSIGNED_NAME = re.compile(r"([\w-]+)[\"']?\s*[=:]")


def is_secret_name(name: str) -> bool:
    """Return whether a variable, an option or a key probably holds a secret. A count of tokens does not."""
    words = re.sub(r"\W+", "_", name).strip("_").upper()
    return bool(SECRET_NAME.search(words.replace("TOKENS", ""))) or words.rpartition("_")[2] in ("PASS", "PW")


def conceal(name: str, text: str) -> str:
    """Return the value of `name`, or a placeholder that changes with it if it may be a secret or is long.

    The placeholder has 24 bits of a digest: enough to notice a change, and too few to identify a key.
    """
    if not text or CONCEALED.fullmatch(text):
        return text
    is_plain = len(text) <= _MAX_SHOWN_CHARS and not _SECRET_TEXT.search(text)
    if is_plain and not any(map(is_secret_name, [name, *_ASSIGNED_NAME.findall(text)])):
        return text
    return f"<hidden {hashlib.sha256(text.encode(errors='backslashreplace')).hexdigest()[:6]}>"
