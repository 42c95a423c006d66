"""Load and validate the job token and the TLS certificates.

The token comes from a file or the environment, never from an argument, which other users could read. A
single-node job without a token gets a random one.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.config.addresses import Endpoint, parse_join
from keepstep.errors import UsageError
from keepstep.inputs.files import decode, read_bytes, read_limited, wide_encoding
from keepstep.inputs.limits import MAX_PEM_BYTES
from keepstep.ledger.rundir import RunDirectory
from keepstep.system import private_files
from keepstep.wire.transport.tls import TlsFiles, check_files

TOKEN_VARIABLE = "KEEPSTEP_JOB_TOKEN"
FILE_VARIABLE = "KEEPSTEP_TOKEN_FILE"
MIN_TOKEN_LENGTH = 16
MAX_TOKEN_LENGTH = 1024
CREATE_TOKEN_COMMAND = "(umask 077; openssl rand -base64 32 > token)"


def find_token(
    argument: str | None, from_settings: Path | None, environ: MutableMapping[str, str]
) -> str | None:
    """Return the configured token, or None.

    Removes the token's variable from `environ`, so that child processes do not inherit it.

    Args:
        argument: The text of --token-file, if it was on the command line.
        from_settings: The resolved token file, from the flag, the environment or the settings file.

    Raises:
        UsageError: If the token is invalid. The message never includes it.
    """
    direct = environ.pop(TOKEN_VARIABLE, None)
    if argument is None and direct is not None:
        if environ.get(FILE_VARIABLE):
            raise UsageError(f"{TOKEN_VARIABLE} and {FILE_VARIABLE} are both set: unset one of them")
        return check_token(direct, TOKEN_VARIABLE)
    return None if from_settings is None else read_token_file(from_settings)


def read_token_file(path: Path) -> str:
    """Read a token from a file that only its owner can read. Raises UsageError."""
    return check_token(read_secret(path, "the token file"), f"the token file {path}")


def read_secret(path: Path, what: str) -> str:
    """Read a small file that only its owner can read. Raises UsageError, which calls the file `what`."""
    try:
        # Check and read through one descriptor, so that the file cannot be swapped in between.
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            info = os.fstat(file.fileno())
            if not stat.S_ISREG(info.st_mode):
                raise UsageError(f"{what} {path} is not a regular file")
            is_read_only = path == RunDirectory(path.parent).read_token_file
            is_teams = is_read_only and private_files.is_team_directory(path.parent)
            if info.st_mode & (0o037 if is_teams else 0o077):
                mode = stat.S_IMODE(info.st_mode)
                raise UsageError(
                    f"{what} {path} can be read by others (mode {mode:03o}): chmod 600 {path}, "
                    "or move it if its file system has a fixed mode"
                )
            if info.st_uid not in (os.geteuid(), 0) and not _is_owned_by_squashed_root(path, info):
                raise UsageError(f"{what} {path} belongs to another user (UID {info.st_uid})")
            content = read_limited(file, f"{what} {path}", MAX_PEM_BYTES)
    except OSError as error:
        raise UsageError(f"{what} {path} cannot be read: {error.strerror}") from None
    return decode(content, f"{what} {path}")


def _is_owned_by_squashed_root(path: Path, info: os.stat_result) -> bool:
    """Return whether we are root, and the file server gives root's new files this file's owner, as NFS does."""
    if os.geteuid() != 0:
        return False
    try:
        with tempfile.TemporaryFile(dir=path.resolve().parent) as probe:
            ours = os.fstat(probe.fileno())
    except OSError:
        return False
    return (ours.st_dev, ours.st_uid) == (info.st_dev, info.st_uid)


def check_token(text: str, source: str) -> str:
    """Return the token without surrounding whitespace. Raises UsageError if it is too short or malformed."""
    token = text.strip()
    if not token:
        raise UsageError(f"{source} is empty: create a token with {CREATE_TOKEN_COMMAND}")
    if len(token) < MIN_TOKEN_LENGTH:
        raise UsageError(
            f"{source} has a token of {len(token)} characters, but at least {MIN_TOKEN_LENGTH} are "
            f"required: create one with {CREATE_TOKEN_COMMAND}"
        )
    if len(token) > MAX_TOKEN_LENGTH or not token.isascii() or not all(33 <= ord(c) < 127 for c in token):
        raise UsageError(
            f"{source} must contain one line of at most {MAX_TOKEN_LENGTH} printable ASCII characters"
        )
    return token


def missing_token_error(why: str) -> UsageError:
    """Return an error that explains how to provide a token."""
    return UsageError(
        f"{why} needs a token that all nodes share: create one with {CREATE_TOKEN_COMMAND} and pass it to "
        f"every node as --token-file token (or {TOKEN_VARIABLE} in the environment)"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Credentials:
    """A node's credentials. `token` is None if none was given, and `tls` is None without TLS."""

    token: str | None
    tls: TlsFiles | None

    def __repr__(self) -> str:
        return f"Trust(token={'given' if self.token else None}, tls={self.tls})"


def resolve_credentials(
    given: Mapping[str, str | None], settings: Mapping[str, Any], environ: MutableMapping[str, str]
) -> Credentials:
    """Load and validate the credentials. Raises UsageError."""
    token = find_token(given.get("token_file"), settings["token_file"], environ)
    return Credentials(token=token, tls=resolve_tls(settings))


def resolve_controller(
    given: Mapping[str, str | None], settings: Mapping[str, Any], environ: MutableMapping[str, str]
) -> tuple[Endpoint, Credentials]:
    """Return the --join endpoint and its credentials, which always include a token. Raises UsageError."""
    try:
        endpoint, url_uses_tls = parse_join(given["join"] or "")
    except ValueError as error:
        raise UsageError(f"--join {error}") from None
    trust = resolve_credentials(given, settings, environ)
    if url_uses_tls and trust.tls is None:
        raise UsageError("an https URL in --join requires --tls-cert, --tls-key and --tls-ca")
    if url_uses_tls is False and trust.tls is not None:
        raise UsageError("--join has an http URL, but --tls-cert enables TLS: use https://")
    if trust.token is None:
        raise UsageError(
            "--join needs the job's token: use --token-file FILE (there is one in the controller's "
            "run directory), or set KEEPSTEP_JOB_TOKEN"
        )
    return endpoint, trust


def resolve_tls(settings: Mapping[str, Any]) -> TlsFiles | None:
    """Return the TLS files, or None. TLS is mutual, so all three are required. Raises UsageError."""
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
    for path in (cert, key, ca):
        _check_pem(path)
    check_files(files)
    return files


def _check_pem(path: str) -> None:
    """Refuse a file that OpenSSL would read without end or misreport. `check_files` reports the rest."""
    if os.access(path, os.R_OK) and not os.path.isdir(path):
        encoding = wide_encoding(read_bytes(path, limit_bytes=MAX_PEM_BYTES))
        if encoding is not None:
            raise UsageError(f"{path} is in {encoding[:6].upper()}: save the file as UTF-8")
