"""The job's token: from a file or the environment, never from an argument, which everybody on a machine can read.

Who gives none on one node gets a random one. It does not know who shows the token to whom.

Who may take part in a job: the token and the certificates that the user gave, checked as a whole.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.config.addresses import Endpoint, parse_join
from keepstep.errors import UsageError
from keepstep.wire.tls import TlsFiles, check_files

TOKEN_VARIABLE = "KEEPSTEP_JOB_TOKEN"
FILE_VARIABLE = "KEEPSTEP_TOKEN_FILE"
LEAST_CHARACTERS = 16
MOST_CHARACTERS = 1024
HOW_TO_MAKE_ONE = "(umask 077; openssl rand -base64 32 > token)"


def find_token(
    argument: str | None, from_settings: Path | None, environ: MutableMapping[str, str]
) -> str | None:
    """The token that was given, or None. Takes the variable away, so that no process started later shows it.

    `argument`: --token-file as typed; `from_settings`: the same out of the environment or the settings file.
    Raises UsageError, in one line that never shows a token.
    """
    direct = environ.pop(TOKEN_VARIABLE, None)
    if argument is None and direct is not None:
        if environ.get(FILE_VARIABLE):
            raise UsageError(f"{TOKEN_VARIABLE} and {FILE_VARIABLE} are both set: one of them says the token")
        return check_token(direct, TOKEN_VARIABLE)
    return None if from_settings is None else read_token_file(from_settings)


def read_token_file(path: Path) -> str:
    """The token in a file that nobody but its owner can read. Raises UsageError."""
    return check_token(read_secret(path, "the token file"), f"the token file {path}")


def read_secret(path: Path, what: str) -> str:
    """The text of a small file that nobody but its owner can read. `what` names it. Raises UsageError."""
    try:
        # Looked at and read through one descriptor: what was checked is what is read.
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), encoding="utf-8") as file:
            about = os.fstat(file.fileno())
            if not stat.S_ISREG(about.st_mode):
                raise UsageError(f"{what} {path} is no file")
            if about.st_mode & 0o077:
                mode = stat.S_IMODE(about.st_mode)
                raise UsageError(f"{what} {path} can be read by others (mode {mode:03o}): chmod 600 {path}")
            if about.st_uid not in (os.geteuid(), 0):
                raise UsageError(f"{what} {path} belongs to another user (number {about.st_uid})")
            text = file.read(MOST_CHARACTERS + 3)
    except OSError as error:
        raise UsageError(f"{what} {path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(f"{what} {path} does not hold text") from None
    return text


def check_token(text: str, source: str) -> str:
    """A token without the white space around it. Raises UsageError for one that is no secret."""
    token = text.strip()
    if not token:
        raise UsageError(f"{source} is empty: make a token with {HOW_TO_MAKE_ONE}")
    if len(token) < LEAST_CHARACTERS:
        raise UsageError(
            f"{source} holds a token of {len(token)} characters, at least {LEAST_CHARACTERS} are needed: "
            f"make one with {HOW_TO_MAKE_ONE}"
        )
    if len(token) > MOST_CHARACTERS or not token.isascii() or not all(33 <= ord(c) < 127 for c in token):
        raise UsageError(f"{source} must hold one line of at most {MOST_CHARACTERS} plain characters")
    return token


def token_is_missing(why: str) -> UsageError:
    """The line that says how to give a token."""
    return UsageError(
        f"{why} needs a token that all nodes share: make one with {HOW_TO_MAKE_ONE}, give it to every node "
        f"as --token-file token (or {TOKEN_VARIABLE} in the environment)"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Trust:
    """`token`: None when none was given. `tls`: None when connections are plain."""

    token: str | None
    tls: TlsFiles | None

    def __repr__(self) -> str:
        return f"Trust(token={'given' if self.token else None}, tls={self.tls})"


def choose_trust(
    given: Mapping[str, str | None], settings: Mapping[str, Any], environ: MutableMapping[str, str]
) -> Trust:
    """Read and check them. Raises UsageError."""
    token = find_token(given.get("token_file"), settings["token_file"], environ)
    return Trust(token=token, tls=choose_tls(settings))


def choose_controller(
    given: Mapping[str, str | None], settings: Mapping[str, Any], environ: MutableMapping[str, str]
) -> tuple[Endpoint, Trust]:
    """Whom --join names, and what is shown to it; the token is there. Raises UsageError."""
    try:
        endpoint, tls_said = parse_join(given["join"] or "")
    except ValueError as error:
        raise UsageError(f"--join {error}") from None
    trust = choose_trust(given, settings, environ)
    if tls_said and trust.tls is None:
        raise UsageError("--join names https: give --tls-cert, --tls-key and --tls-ca too")
    if tls_said is False and trust.tls is not None:
        raise UsageError("--join names http, but --tls-cert asks for TLS: write https://")
    if trust.token is None:
        raise UsageError(
            "--join needs the job's token: --token-file FILE (the controller's run directory holds one), "
            "or KEEPSTEP_JOB_TOKEN in the environment"
        )
    return endpoint, trust


def choose_tls(settings: Mapping[str, Any]) -> TlsFiles | None:
    """All three files, or none: both ends of every connection show a certificate. Raises UsageError."""
    names = ("tls_cert", "tls_key", "tls_ca")
    missing = [name for name in names if settings[name] is None]
    if len(missing) == len(names):
        return None
    if missing:
        flag = "--" + missing[0].replace("_", "-")
        raise UsageError(f"{flag} is missing: TLS needs --tls-cert, --tls-key and --tls-ca together")
    # Workers may run in another directory.
    cert, key, ca = (str(Path(settings[name]).absolute()) for name in names)
    files = TlsFiles(cert=cert, key=key, ca=ca)
    check_files(files)
    return files
