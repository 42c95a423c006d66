"""The controller's check of the directories, with the agents' real services on modelled storage."""

import asyncio
import errno
import os
from collections import Counter

import pytest

from keepstep.agent.checkpoints import CheckpointService
from keepstep.agent.directories import DirectoryService
from keepstep.agent.rpc import RpcHandlers
from keepstep.checkpoint.signing import KEY_FILE, create_key
from keepstep.controller.directories import DirectoryMonitor
from keepstep.core.actions import FindCheckpoints, RecordProgress
from keepstep.core.checkpoints.types import CheckpointSpec, TrainingProgress
from keepstep.core.directories import SECRET_VARIABLE, TRY_DIRECTORIES
from keepstep.ledger import directory_trials
from keepstep.system.event_loop import DaemonLoop
from keepstep.wire.messages import Ask, JobSpec


def spec_of(directory, secret=""):
    checkpoints = directory and CheckpointSpec(directory=str(directory))
    return JobSpec(
        job="j", script="s", args=(), world_size=1, checkpoints=checkpoints, env={SECRET_VARIABLE: secret}
    )


class CheckedJob:
    """A job whose node "a" commits the checkpoints."""

    def __init__(self, run_dir, run):
        run_dir.mkdir()
        self.run_dir = run_dir
        self.run = run
        self.handlers = {}
        self.asked = Counter()
        self.log = []
        self.snapshot = {
            "protection_mode": "transparent",
            "checkpoints": {"directory": "/saves"},
            "checkpoint_node": "a",
            "generation": None,
            "published": 0,
        }
        self.monitor = DirectoryMonitor(
            run_dir=run_dir,
            ask_all=self.ask_all,
            nodes=lambda: list(self.handlers),
            snapshot=lambda: self.snapshot,
            log_line=lambda text, level: self.log.append(f"{level}: {text}"),
        )

    def join(self, node, directory, secret="", run_dir=None):
        self.handlers[node] = RpcHandlers()
        self.monitor.on_joined(node)
        return DirectoryService(
            run_dir or self.run_dir, lambda: spec_of(directory, secret), self.handlers[node]
        )

    async def ask_all(self, nodes, method, params, timeout_s):
        self.asked.update(nodes)
        ask = Ask(request=1, what=method, about=params)
        return await asyncio.gather(*(self.handlers[node].answer(ask) for node in nodes))

    def problems(self, rounds=2):
        for _ in range(rounds):
            self.run(self.monitor.check())
        return {(row["directory"], *row["nodes"]): row["reason"] for row in self.monitor.rows()}


@pytest.fixture
def job(tmp_path):
    with asyncio.Runner(loop_factory=DaemonLoop) as runner:
        yield CheckedJob(tmp_path / "run", runner.run)


@pytest.mark.parametrize(
    "switches",
    [
        {"cache_s": 600, "silly_rename": True, "stale_handles": True},
        {"hard_links": False, "private_until_close": True, "locks": False, "stable_inodes": False},
    ],
    ids=["NFS", "bucket"],
)
def test_usable_storage_is_tried_once_without_a_trace(file_server, job, switches):
    for node in "ab":
        client = file_server.mount(node, **switches)
        client.fail(["fsyncdir"], errno.EINVAL)
        assert not (client.path / "new/saves").exists()
        job.join(node, client.path / "new/saves")
    assert job.problems() == {} and job.log == []
    assert job.asked == {"a": 2, "b": 1}
    assert client.requests().total() < 200
    assert os.listdir(file_server.root / "new/saves") == os.listdir(job.run_dir) == []


def test_late_node_without_the_mount_is_reported_until_it_has_it(job, tmp_path):
    for node in "ab":
        job.join(node, tmp_path / "saves")
    assert job.problems() == {}
    job.join("late", local := tmp_path / "local")
    assert "does not exist" in job.problems()["checkpoint", "late"]
    local.mkdir()
    assert "does not show what a writes" in job.problems()["checkpoint", "late"]
    local.rmdir()
    local.symlink_to("saves")
    assert job.problems(1) == {} and job.asked["b"] == 1
    assert [line.partition(":")[0] for line in job.log] == ["warning", "warning", "info"]


def test_unshared_node_stays_reported_when_it_becomes_the_reference(job, tmp_path):
    for node in "ab":
        (tmp_path / node).mkdir()
        job.join(node, tmp_path / node)
    assert job.problems().keys() == {("checkpoint", "b")}
    job.snapshot["checkpoint_node"] = "b"
    assert job.problems().keys() == {("checkpoint", "a")}
    del job.handlers["a"]
    assert job.problems(0) == {}


@pytest.mark.parametrize(
    ("operation", "text"),
    [
        ("mkdir", "creating"),
        ("fsync", "writing"),
        ("rename", "renaming"),
        ("fsyncdir", "syncing"),
        ("unlink", "deleting"),
    ],
)
def test_failing_operation_is_named_until_it_works(file_server, job, operation, text):
    client = file_server.mount("a")
    job.join("a", client.path, run_dir=client.path)
    job.join("b", file_server.root)
    client.fail([operation], errno.EPERM)
    assert job.problems(1) == {}
    found = job.problems(1)
    assert found.keys() == {("checkpoint", "a"), ("run", "a")}
    assert all(reason.startswith(text) for reason in found.values())
    client.resume()
    assert job.problems() == {} and os.listdir(file_server.root) == []
    assert job.asked["b"] == 3  # until there was a mark to look for


@pytest.mark.slow
def test_storage_that_hangs_is_reported_until_it_answers(file_server, job, monkeypatch):
    client = file_server.mount("a")
    job.join("a", file_server.root)
    job.join("b", client.path, run_dir=client.path)
    client.hang()
    with monkeypatch.context() as patch:
        patch.setattr(directory_trials, "TIMEOUT_S", 0.2)
        found = job.problems()
    client.resume()
    assert ["has not answered" in reason for key, reason in found.items() if "b" in key] == [True, True]
    assert job.problems() == {}


@pytest.mark.parametrize(
    ("mode", "secret", "is_reported"),
    [
        ("transparent", "", True),
        ("transparent", "short", True),
        ("transparent", 16 * "s", False),
        ("model-aware", "", False),
    ],
)
def test_storage_without_modes_needs_a_secret_for_snapshots(file_server, job, mode, secret, is_reported):
    path = file_server.mount("a", fixed_mode=0o644).path
    job.join("a", path, secret, run_dir=path)
    job.snapshot["protection_mode"] = None
    assert job.problems().keys() == {("run", "a")}
    job.snapshot["protection_mode"] = mode
    assert (SECRET_VARIABLE in job.problems(1).get(("checkpoint", "a"), "")) == is_reported


def test_exposed_key_and_differing_secrets_are_reported(job, tmp_path):
    create_key(tmp_path)
    (tmp_path / KEY_FILE).chmod(0o660)
    for node, secret in {"a": 16 * "a", "b": 16 * "b", "c": ""}.items():
        job.join(node, tmp_path, secret)
    found = job.problems()
    assert "differs from that of a" in found["checkpoint", "b"] and "chmod 600" in found["checkpoint", "c"]


def test_problem_of_250_nodes_is_one_line(job, tmp_path):
    job.snapshot |= {"checkpoints": None, "checkpoint_node": ""}
    job.run_dir.rmdir()
    assert job.problems().keys() == {("run",)}
    job.run_dir.mkdir()
    job.problems()
    job.log.clear()
    for number in range(250):
        job.join(f"n{number:03}", None, run_dir=tmp_path / "gone")
    job.problems()
    [line] = job.log
    assert "on n000, n001, n002 and 247 more, creating a folder fails" in line


def test_agent_that_cannot_start_a_thread_is_asked_again(job, tmp_path, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    job.join("a", tmp_path)
    job.join("b", tmp_path / "missing")
    with monkeypatch.context() as patch:
        patch.setattr("threading.Thread.start", refuse)
        assert job.problems() == {}
    assert job.problems().keys() == {("checkpoint", "b")}


def test_lost_mount_is_not_replaced_by_a_local_directory(job, tmp_path):
    job.snapshot["generation"] = 3
    job.join("a", tmp_path / "mount/saves")
    assert job.problems().keys() == {("checkpoint", "a")} and not (tmp_path / "mount").exists()


def test_agent_that_exits_removes_its_mark(job, tmp_path):
    service = job.join("a", tmp_path)
    mark = directory_trials.new_trial_name()
    job.run(job.ask_all(["a"], TRY_DIRECTORIES, {"mark": mark, "writes_mark": True}, 0))
    assert (tmp_path / mark).exists()
    job.run(service.close())
    assert os.listdir(tmp_path) == ["run"]


@pytest.mark.parametrize(
    "action",
    [
        FindCheckpoints(node="a", serial=1),
        RecordProgress(node="a", progress=TrainingProgress(state="running")),
    ],
    ids=["start", "later"],
)
def test_agent_creates_the_key_without_links_or_locks(file_server, job, caplog, action):
    async def serve(path):
        service = CheckpointService("a", print, print)
        service.begin(spec_of(path))
        service.execute(action)
        await service.close()

    job.run(serve(file_server.mount("a", hard_links=False, locks=False).path))
    assert set(os.listdir(file_server.root)) - {"progress.json"} == {KEY_FILE}
    assert "has no file locks" in caplog.text
