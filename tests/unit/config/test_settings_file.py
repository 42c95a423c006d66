"""Settings, token and key files as users write and save them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from keepstep.config import parsers
from keepstep.config.auth import read_token_file, resolve_tls
from keepstep.config.health import resolve_sources
from keepstep.config.settings import SETTINGS, resolve
from keepstep.config.telemetry import resolve_telemetry
from keepstep.errors import UsageError

GOOD = "[run]\nspares = 2\n[sources.slurm]\nnode = 'n1'\n"


def load(folder: Path, text: str, encoding: str = "utf-8") -> dict:
    (folder / "keepstep.toml").write_bytes(text.encode(encoding))
    return resolve({}, {}, folder)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_saved_on_windows_are_read(tmp_path: Path, encoding: str, capsys) -> None:
    settings = load(tmp_path, GOOD.replace("\n", "\r\n"), encoding)
    assert settings["spares"] == 2 and resolve_sources(settings).of("slurm", "node") == "n1"
    assert capsys.readouterr().err == ""
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_bytes("a-token-of-the-tests\r\n".encode(encoding))
    assert read_token_file(secret) == "a-token-of-the-tests"
    pem = Ed25519PrivateKey.generate().private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    secret.write_bytes(pem.decode().replace("\n", "\r\n").encode(encoding))
    assert resolve_telemetry({**settings, "ledger_key": secret}, {}).signer is not None


def test_unreadable_encoding_names_the_fix(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"line 2: .* save the file as UTF-8"):
        load(tmp_path, "[run]\nlog_dir = 'données'", "cp1252")
    (tmp_path / "pem").write_text("-----BEGIN CERTIFICATE-----", encoding="utf-16")
    with pytest.raises(UsageError, match="is in UTF-16: save the file as UTF-8"):
        resolve_tls(dict.fromkeys(("tls_cert", "tls_key", "tls_ca"), tmp_path / "pem"))


def test_settings_file_may_be_a_pipe(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "w") as pipe:
            pipe.write(GOOD)
        settings = resolve({}, {}, tmp_path, f"/dev/fd/{reader}")
    assert resolve_sources(settings).of("slurm", "node") == "n1"


def test_every_duration_setting_takes_units(tmp_path: Path) -> None:
    assert not [one.name for one in SETTINGS if one.metavar == "SECONDS"]
    keys = [one.key for one in SETTINGS if one.parse is parsers.duration]
    for text in ("600", "10min", "10 minutes", "00:10:00"):
        settings = resolve(dict.fromkeys(keys, text), {}, tmp_path)
        assert {settings[key] for key in keys} == {600}
    assert load(tmp_path, "[run]\nspare_timeout = 00:10:00")["spare_timeout"] == 600


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("preload", '["json", "os"]', "json,os"),
        ("sources", '["host", "kernel"]', "host,kernel"),
        ("signals_to_handle", '["TERM", "USR1"]', "TERM,USR1"),
        ("labels", '{rack = "r1", zone = 2}', "rack=r1,zone=2"),
        ("labels", '["rack=r1"]', "rack=r1"),
        ("timeouts", '{members = "1,800s", vote = 90}', "members=30min,vote=90"),
    ],
)
def test_list_setting_takes_an_array_or_table(tmp_path: Path, key: str, value: str, text: str) -> None:
    expected = resolve({key: text}, {}, tmp_path)[key]
    assert load(tmp_path, f"[run]\n{key} = {value}")[key] == expected


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("spares = 1", "the top-level key spares is ignored: move it to [run]"),
        ("spears = 1", "did you mean spares in [run]?"),
        ("[Run]\nspares = 1", "the table [Run] is ignored: move spares to [run]"),
        ("[tool.keepstep]\nlog-dir = 'a'", "the table [tool] is ignored: move log-dir to [run]"),
        ("[source.kernel]\nfile = 'a'", "did you mean [sources.kernel]?"),
        ("[kernel]\nfile = 'a'", "did you mean [sources.kernel]?"),
        ("[timeouts]\nvote = 1", "did you mean [run.timeouts]?"),
        ("[[rule]]\nname = 'a'", "the table [[rule]] is ignored: rules belong in a policy file"),
        ("[sources.host]\nspares = 1", "spares is in [sources.host]: move it to [run]"),
        ("[run]\nlog-dir = 'a'\nlog_dir = 'b'", "log_dir is set twice"),
        ('"\\u001b[2J" = 1', "only [run] and [sources.NAME] are read"),
    ],
)
def test_misplaced_entry_is_named(tmp_path: Path, text: str, warning: str, capsys) -> None:
    assert load(tmp_path, text)["spares"] == 0
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith("keepstep: warning: ") and warning in line and line.isprintable()


def test_warnings_are_limited(tmp_path: Path, capsys) -> None:
    load(tmp_path, "".join(f"key{n} = 1\n" for n in range(500)))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 11 and lines[-1].endswith("490 more entries are ignored")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[run]\nspears = 1", "did you mean spares"),
        ("[run]\nurl = 'a'", "move it to [sources.prometheus] or [sources.kubernetes]"),
        ("[run]\njob = 'a'", "on the command line as --job"),
        ("[run.sources.kernel]\nfile = 'a'", "did you mean [sources.kernel]?"),
        ("[sources.kernel]\nroot = 'a'", "it is a setting of [sources.infiniband]"),
        ("[run]\nlog_dir = ['a']", "log_dir must be a single value"),
    ],
)
def test_refused_entry_names_its_place(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        resolve_sources(load(tmp_path, text))
    assert message in str(caught.value)


@pytest.mark.slow
def test_absurd_files_are_refused_under_a_memory_limit(tmp_path: Path) -> None:
    (tmp_path / "train.py").touch()
    (tmp_path / "huge").touch(0o600)
    os.truncate(tmp_path / "huge", 2 << 30)  # sparse
    (tmp_path / "nested").write_text("a = " + "[" * 5000 + "]" * 5000)
    (tmp_path / "dotted").write_text("a." * 400_000 + "a = 1")
    cases = [f"--config {name}" for name in ("huge", "/dev/zero", "nested", "dotted")]
    cases += [f"{flag} huge" for flag in ("--token-file", "--ledger-key", "--policy")]
    cases.append("--tls-cert /dev/zero --tls-key /dev/zero --tls-ca /dev/zero")
    code = (
        "import resource, sys; resource.setrlimit(resource.RLIMIT_AS, (2_000_000 << 10,) * 2)\n"
        "from keepstep.cli.main import run\n"
        "for case in sys.argv[1:]: print(run(['run', *case.split(), 'train.py']))"
    )
    environ = {name: text for name, text in os.environ.items() if not name.startswith("KEEPSTEP_")}
    done = subprocess.run(
        [sys.executable, "-c", code, *cases],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        timeout=100,
    )
    (tmp_path / "huge").unlink()
    assert done.stdout.split() == ["2"] * len(cases), done.stderr
    assert ["the limit" in line for line in done.stderr.splitlines()] == [True] * len(cases), done.stderr
