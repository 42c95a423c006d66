"""Sources and validation of tokens and certificates."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from keepstep.config.auth import find_token, read_token_file, resolve_credentials
from keepstep.config.settings import resolve
from keepstep.errors import UsageError

TOKEN = "an-honest-token-of-a-job"


def token_file(folder: Path, text: str = TOKEN, mode: int = 0o600) -> Path:
    path = folder / "token"
    path.write_text(text)
    path.chmod(mode)
    return path


def test_token_file_is_stripped_of_whitespace(tmp_path: Path) -> None:
    assert read_token_file(token_file(tmp_path, f"{TOKEN}\n")) == TOKEN


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o644, 0o601])
def test_token_file_accessible_to_others_is_rejected(tmp_path: Path, mode: int) -> None:
    with pytest.raises(UsageError, match=r"can be read by others \(mode 6\d\d\): chmod 600"):
        read_token_file(token_file(tmp_path, mode=mode))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "is empty"),
        ("short", "at least 16 are required"),
        (f"two\n{TOKEN}", "one line"),
        ("x" * 2000, "one line"),
    ],
)
def test_invalid_token_is_rejected_without_being_shown(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message) as caught:
        read_token_file(token_file(tmp_path, text))
    assert not text or text not in str(caught.value)


def test_missing_or_irregular_token_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be read: No such file"):
        read_token_file(tmp_path / "none")
    with pytest.raises(UsageError, match="token file"):
        read_token_file(tmp_path)
    os.mkfifo(tmp_path / "pipe", 0o600)
    with pytest.raises(UsageError, match="is not a regular file"):
        read_token_file(tmp_path / "pipe")


def test_token_variable_is_removed_and_flag_takes_precedence(tmp_path: Path) -> None:
    environ = {"KEEPSTEP_JOB_TOKEN": f" {TOKEN}-2 "}
    assert find_token(None, None, environ) == f"{TOKEN}-2"
    assert environ == {}
    file = token_file(tmp_path)
    environ = {"KEEPSTEP_JOB_TOKEN": f"{TOKEN}-2"}
    assert find_token(str(file), file, environ) == TOKEN and environ == {}


def test_token_and_token_file_variables_conflict(tmp_path: Path) -> None:
    environ = {"KEEPSTEP_JOB_TOKEN": TOKEN, "KEEPSTEP_TOKEN_FILE": str(token_file(tmp_path))}
    settings = resolve({}, environ, tmp_path)
    with pytest.raises(UsageError, match="are both set"):
        resolve_credentials({}, settings, environ)


def test_credentials_repr_hides_the_token(tmp_path: Path) -> None:
    environ = {"KEEPSTEP_JOB_TOKEN": TOKEN}
    assert TOKEN not in repr(resolve_credentials({}, resolve({}, environ, tmp_path), environ))


def test_incomplete_tls_files_are_rejected(tmp_path: Path) -> None:
    given = {"tls_cert": "a.pem", "tls_ca": "b.pem"}
    with pytest.raises(UsageError, match="--tls-key is missing: TLS needs"):
        resolve_credentials(given, resolve(given, {}, tmp_path), {})
    given["tls_key"] = "c.pem"
    with pytest.raises(UsageError, match=r"--tls-cert .*a.pem cannot be read"):
        resolve_credentials(given, resolve(given, {}, tmp_path), {})


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_accepts_another_owner_only_where_its_own_files_get_that_owner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = token_file(tmp_path)
    os.chown(path, 65534, -1)
    with pytest.raises(UsageError, match="belongs to another user"):
        read_token_file(path)
    fstat = os.fstat

    def squashed(fd: int) -> os.stat_result:
        info = fstat(fd)
        return os.stat_result((*info[:4], info.st_uid or 65534, *info[5:]))

    monkeypatch.setattr(os, "fstat", squashed)
    assert read_token_file(path) == TOKEN
    os.chown(path, 1234, -1)
    with pytest.raises(UsageError, match="belongs to another user"):
        read_token_file(path)
