"""The ledger of a release's own code is read while it is written, and continued after its writer was killed."""

import subprocess
import sys

import pytest

from keepstep.errors import UsageError
from keepstep.ledger.store import Ledger, LedgerReader
from tests.compat.record import releases
from tests.support.standalone_verifier import read_standalone

IMPORTS = """
import itertools, pathlib, sys, time
sys.path.insert(0, "release.zip")
from keepstep.{module} import Ledger, LedgerReader
path = pathlib.Path(sys.argv[1])
"""
WRITER = """
ledger = Ledger(path)
for _ in range(600):  # enough for SQLite to restart its WAL
    print(ledger.append("note", {"text": "x" * 3000}).sequence, flush=True)
    time.sleep(0.002)
sys.stdin.read()
"""
READER = "chain = LedgerReader(path).verify(); print(chain.entries, chain.flaw)"


@pytest.mark.extended
@pytest.mark.root
@pytest.mark.parametrize("release", releases(), ids=lambda folder: folder.name)
def test_live_ledger_of_a_release_is_read_from_another_machine(release, file_server, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    commit = (release / "commit.txt").read_text().strip()
    git = ["git", "-C", release.parents[2]]
    if subprocess.run([*git, "archive", "-0", "-o", tmp_path / "release.zip", commit, "keepstep"]).returncode:
        pytest.skip("needs the repository's history")
    is_moved = subprocess.check_output([*git, "ls-tree", commit, "keepstep/ledger/store.py"])
    imports = IMPORTS.format(module="ledger.store" if is_moved else "controller.ledger")
    path = file_server.root / "ledger.sqlite"
    remote = file_server.mount("login", cache_s=60, locks="local", stale_handles=True).path / path.name
    command = [sys.executable, "-c", imports + WRITER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        for written in range(1, 601):
            assert int(writer.stdout.readline()) == written
            if written % 50 == 0:
                chain = LedgerReader(remote).verify()
                assert chain.flaw is None
                assert chain.entries >= written
        assert len(read_standalone(remote)[0]) == 600
        with pytest.raises(UsageError, match="another controller"):
            Ledger(path)
        writer.kill()
    with Ledger(remote) as ledger:
        assert ledger.append("note", {}).sequence == 601
    assert (
        subprocess.check_output([sys.executable, "-c", imports + READER, path], timeout=60) == b"601 None\n"
    )
