"""An agent's state file is loaded only for the same node, run and token, and only after that agent exits."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from keepstep.agent.workers import cleanup, state_file
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.errors import UsageError
from keepstep.wire.messages import JobSpec

RUN_DIR = Path("/runs/1")
WORKER = {"number": 3, "slot": 1, "pid": 77, "started": 5, "alive": True}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the segment directory of an agent that has saved its state."""
    monkeypatch.setattr(cleanup, "SHARED_MEMORY", tmp_path)
    folder = cleanup.make_segment_dir("job-1", "node[0]")
    described = {"workers": [WORKER], "announcements": AnnouncedMembership().to_state(), "peer": ""}
    state_file.StateFile(
        folder,
        node="node[0]",
        run_dir=RUN_DIR,
        token="secret",
        spec=JobSpec(job="job-1", script="s.py", args=("1",), world_size=2),
        socket=Path("/tmp/keepstep-x/agent.sock"),
        describe=lambda: described,
    ).write_now()
    return folder


def test_state_is_loaded_only_for_the_same_node_run_and_token(folder: Path) -> None:
    found = state_file.load_state("node[0]", RUN_DIR, "secret")
    assert found is not None and found.segment_dir == folder and found.socket.name == "agent.sock"
    assert found.spec.args == ("1",) and found.workers[0].number == 3
    os.close(found.lock)
    assert state_file.load_state("node0", RUN_DIR, "secret") is None
    assert state_file.load_state("node[0]", Path("/runs/2"), "secret") is None
    assert state_file.load_state("node[0]", RUN_DIR, "another") is None


def test_state_file_is_private_and_contains_no_token(folder: Path) -> None:
    file = folder / state_file.STATE_FILE
    assert file.stat().st_mode & 0o777 == 0o600 and "secret" not in file.read_text()


def test_running_agent_is_named_in_the_error(folder: Path) -> None:
    held = state_file.lock(folder)
    assert held is not None
    with pytest.raises(UsageError, match=rf"is already running \(process {os.getpid()}\)"):
        state_file.load_state("node[0]", RUN_DIR, "secret")
    os.close(held)


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"format": 99}', '{"format": 1, "node": "node[0]"}'])
def test_unrecognized_file_is_ignored(folder: Path, text: str) -> None:
    (folder / state_file.STATE_FILE).write_text(text)
    assert state_file.load_state("node[0]", RUN_DIR, "secret") is None


@pytest.mark.parametrize("field", ["spec", "workers", "announcements", "socket"])
def test_corrupt_state_is_ignored(folder: Path, field: str) -> None:
    file = folder / state_file.STATE_FILE
    file.write_text(json.dumps({**json.loads(file.read_text()), field: [{"no": "thing"}]}))
    assert state_file.load_state("node[0]", RUN_DIR, "secret") is None
    held = state_file.lock(folder)  # the lock was released
    assert held is not None
    os.close(held)
