"""Checkpoints that earlier releases wrote resume to the result of a run under torchrun."""

from __future__ import annotations

import hmac
import json
import platform
import re
import shutil
import sys
from importlib import metadata
from pathlib import Path

import pytest

from keepstep.checkpoint.manifest import TRANSPARENT
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.signing import SECRET_VARIABLE, UntrustedError, signing_key
from keepstep.transparent.checkpointing import header as headers
from keepstep.transparent.checkpointing.identity import DESPITE_VARIABLE, IdentityObserver
from keepstep.transparent.process.launch import Invocation
from tests.compat import checkpoints
from tests.compat.interface import cli, extract, unpack
from tests.compat.record import ROOT, releases, releases_since
from tests.support.needs import needs

SAVED_STEP, KILLED_STEP = 70, 84
# A snapshot holds bytecode and torch's objects, and the baseline holds torch's rounding.
as_recorded = needs(
    "stored-checkpoints",
    (platform.machine(), sys.version_info[:2]) == ("x86_64", (3, 11))
    and metadata.version("torch").startswith("2.13.0"),
    "the checkpoints were recorded on x86_64 with Python 3.11 and torch 2.13.0",
)


@pytest.fixture(params=[folder.name for folder in releases()[1:]])  # 0.1.0 had no checkpoints
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return unpack(request.param, tmp_path / "release")


@pytest.fixture
def stored_header(release: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[bytes, bytes]:
    """Return the signed header of a transparent checkpoint, and its key."""
    monkeypatch.setenv(SECRET_VARIABLE, checkpoints.ENVIRONMENT[SECRET_VARIABLE])
    [path] = release.glob("transparent-ddp/checkpoints/step-*")
    return PartReader(path, 0, world_size=2, mode=TRANSPARENT).blob(headers.HEADER), signing_key(path.parent)


@as_recorded
@pytest.mark.integration
@pytest.mark.timeout(checkpoints.TIMEOUT_S + 20)
@pytest.mark.parametrize("name", ["model-aware", "transparent-ddp", "transparent-fsdp"])
def test_stored_checkpoint_resumes_and_survives_a_kill(
    name: str, release: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(DESPITE_VARIABLE, "versions")  # of NumPy and the like, or Python's patch level
    folder, job = release / name, checkpoints.JOBS[name]
    shutil.copy(release / job.command[0], folder)
    shutil.rmtree(folder / "run", ignore_errors=True)
    options, fault = ("--spares", "1", "--preload", "torch"), f"rank=1,step={KILLED_STEP},at=gate"
    code, console = checkpoints.run(folder, job, options, [fault])
    assert code == 0, console
    # A transparent job continues inside the optimizer.step() of the last saved step.
    first = SAVED_STEP - name.startswith("transparent")
    baseline = [(folder / f"baseline{rank}.txt").read_text().splitlines()[first:] for rank in (0, 1)]
    on_other_processors = [json.loads(path.read_text())[name] for path in release.glob("resumed-*.json")]
    assert checkpoints.logged_steps(folder) in (baseline, *on_other_processors), console
    [incident] = json.loads(cli(f"incidents --run {folder / 'run'} --json"))
    assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0), console


@as_recorded
@pytest.mark.integration
@pytest.mark.timeout(checkpoints.TIMEOUT_S + 20)
@pytest.mark.parametrize("release", [folder.name for folder in releases_since("v0_7_0")], indirect=True)
def test_stored_undo_log_and_shuffle_buffers_are_used(release: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The script's files are those of step 90, and the checkpoint is from step 70."""
    monkeypatch.setenv(DESPITE_VARIABLE, "versions")
    folder, job = release / "streaming", checkpoints.JOBS["streaming"]
    extract(release / job.archive, release)
    shutil.copy(release / job.command[0], folder)
    last_save = (folder / "saves/step-80/bias.txt").read_text()
    options, fault = ("--spares", "1", "--preload", "torch"), f"rank=1,step={KILLED_STEP},at=gate"
    code, console = checkpoints.run(folder, job, options, [fault])
    assert code == 0, console
    baseline = [(folder / f"baseline{rank}.txt").read_text().splitlines() for rank in (0, 1)]
    assert checkpoints.logged_steps(folder) == baseline, console
    assert (folder / "saves/step-80/bias.txt").read_text() == last_save

    [aside] = folder.glob("checkpoints/set-aside/step-70-*")
    for rank in (0, 1):
        [tail] = aside.rglob(f"steps{rank}.txt.tail")
        assert tail.read_text().splitlines() == baseline[rank][SAVED_STEP - 1 :]
    assert [path.read_text() for path in aside.rglob("bias.txt")] == [last_save]

    # Without the copies of the buffers, the resume and the recovery would each read the stream from its start.
    logs = [path.read_text() for path in folder.glob("run/**/logs/worker-*.stderr")]
    assert logs
    assert "reading the slow sample" not in "".join([*logs, console])
    [incident] = json.loads(cli(f"incidents --run {folder / 'run'} --json"))
    assert (incident["resolution"], incident["steps_lost"]) == ("rebuilt", 0), console


@pytest.mark.skipif(sys.version_info[:2] == (3, 11), reason="the checkpoints were recorded with this Python")
@pytest.mark.integration
@pytest.mark.timeout(2 * checkpoints.TIMEOUT_S + 20)
@pytest.mark.parametrize("release", [releases()[1].name, releases()[-1].name], indirect=True)
def test_another_python_resumes_only_the_model_aware_checkpoint(release: Path) -> None:
    """A transparent checkpoint holds bytecode. Another PyTorch may round differently, so no losses are compared."""
    results = {}
    for name in ("model-aware", "transparent-ddp"):
        folder, job = release / name, checkpoints.JOBS[name]
        shutil.copy(release / job.command[0], folder)
        shutil.rmtree(folder / "run", ignore_errors=True)
        results[name] = checkpoints.run(folder, job, (), ())
    code, console = results["model-aware"]
    assert code == 0, console
    baseline = (release / "model-aware/baseline0.txt").read_text().splitlines()
    assert len(checkpoints.logged_steps(release / "model-aware")[0]) == len(baseline) - SAVED_STEP
    code, console = results["transparent-ddp"]
    assert code != 0 and "Python 3.11" in console, console
    assert list(release.glob("transparent-ddp/checkpoints/step-*")), "the refusal has lost the checkpoint"


def test_another_version_of_keepstep_is_not_a_change(
    stored_header: tuple[bytes, bytes], release: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    saved = headers.authenticate(*stored_header).identity
    observer = IdentityObserver(Invocation((sys.executable, "-u", "unmodified.py", "ddp"), {}, str(release)))
    observer.note_modules(lambda module: False)
    assert saved.libraries["keepstep"] != observer.identity().libraries["keepstep"]
    assert not [change for change in observer.changes(saved) if change.text.startswith("keepstep")]


def test_newer_snapshot_format_asks_for_an_upgrade(stored_header: tuple[bytes, bytes]) -> None:
    blob, key = stored_header
    signed = blob[32:35] + bytes([headers.FORMAT + 1]) + b"unknown to this release"
    with pytest.raises(UntrustedError, match=f"format {headers.FORMAT + 1}.*upgrade Keepstep"):
        headers.authenticate(hmac.digest(key, signed, "sha256") + signed, key)


def documented_format(section: str = "") -> int:
    """Return the snapshot format that the changelog states in a section, or else for an earlier release."""
    _, _, text = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {section}")
    stated = re.search(r"snapshot\s+format\s+(\d+)", text)
    return int(stated[1]) if stated else 1


@pytest.mark.parametrize("release", [releases()[-1].name], indirect=True)
def test_new_headers_have_the_documented_format(stored_header: tuple[bytes, bytes]) -> None:
    blob, key = stored_header
    assert headers.sign(headers.authenticate(blob, key), key)[35] == documented_format()


@pytest.mark.parametrize(
    ("release", "version"),
    [(folder.name, folder.name[1:].replace("_", ".")) for folder in releases()[1:]],
    indirect=["release"],
)
def test_released_headers_have_the_documented_format(
    stored_header: tuple[bytes, bytes], version: str
) -> None:
    blob, _ = stored_header
    assert blob[35] == documented_format(version)
