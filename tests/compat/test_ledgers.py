"""Released ledgers with every kind of entry verify, replay and give the reports that their release gave."""

from __future__ import annotations

import json
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.controller.verify_ledger import first_flaw
from keepstep.ledger.store import LedgerReader
from tests.compat.interface import cli, extract
from tests.compat.ledgers import LEDGER_FILE, NOTES_FILE, REPORTS_FILE, kind_of, reports
from tests.compat.record import releases_since
from tests.support.standalone_verifier import read_standalone

ARCHIVES = {folder.name: folder / "ledgers.tar.xz" for folder in releases_since("v0_7_0")}
MAX_TERM_WORDS = 4  # the longest fixed values are such as "rebuilt from a replica"


def ledger_folders() -> Iterator[tuple[str, str]]:
    for release, path in ARCHIVES.items():
        with tarfile.open(path) as archive:
            names = [Path(name) for name in archive.getnames()]
        yield from ((release, name.parent.name) for name in names if name.name == LEDGER_FILE)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("released-ledgers")
    for release, path in ARCHIVES.items():
        extract(path, folder / release)
    return folder


def facts(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each value of a report by its path. Of a sentence, which may be reworded, only its presence counts."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from facts(item, f"{path}.{key}")
        if not value:
            yield path, "empty"
    elif isinstance(value, list):
        yield f"length of {path}", len(value)
        for index, item in enumerate(value):
            yield from facts(item, f"{path}[{index}]")
    elif isinstance(value, str) and len(value.split()) > MAX_TERM_WORDS:
        yield path, "a sentence"
    else:
        yield path, value


@pytest.mark.parametrize(("release", "name"), list(ledger_folders()))
def test_released_ledger_gives_the_same_reports(
    release: str, name: str, unpacked: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(unpacked / release)
    folder = Path("ledgers", name)
    recorded_s = (folder / REPORTS_FILE).stat().st_mtime  # a report depends on the age of a ledger
    monkeypatch.setattr(time, "time", lambda: recorded_s)
    assert "hash chain verified" in cli(f"guarantee verify {folder}")
    assert first_flaw(*read_standalone(folder / LEDGER_FILE)) is None
    released = dict(facts(json.loads((folder / REPORTS_FILE).read_text())))
    today = dict(facts(reports(folder)))
    # `sum` rounds differently since Python 3.12.
    expected = {
        path: pytest.approx(value, rel=1e-12) if isinstance(value, float) else value
        for path, value in released.items()
    }
    assert {path: today.get(path, "missing") for path in released} == expected
    cli(f"status {folder}")


@pytest.mark.parametrize("release", ARCHIVES)
def test_released_ledgers_have_every_documented_kind(release: str, unpacked: Path) -> None:
    folder = unpacked / release / "ledgers"
    found = {
        kind_of(entry.kind, entry.value())
        for path in folder.glob(f"*/{LEDGER_FILE}")
        for entry in LedgerReader(path).entries()
    }
    documented = set((folder / NOTES_FILE).read_text().split())
    assert len(documented) > 60
    assert found == {*documented, "job", "generation", "incident", "incident_phase", "incident_closed", "end"}
