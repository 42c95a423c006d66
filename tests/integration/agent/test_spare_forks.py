"""Without --preload, a spare is forked only where it equals a new interpreter, and starts whatever its server does."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import psutil
import pytest

from keepstep.agent.workers import forkserver
from keepstep.agent.workers.log_files import log_path
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers
from keepstep.core.actions import StartWorker
from tests.integration.agent.test_forkserver import async_test
from tests.support.waiting import wait_until_async
from tests.unit.agent.test_config_and_environment import spec

pytestmark = pytest.mark.timeout(600)

WAIT_S = 240
FORKED = "was forked with torch imported"
DESCRIBE = """
import gc, json, logging, os, resource, signal, sys, warnings
import numpy
import torch
print(json.dumps({
    "variables": {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.items()},
    "path": sys.path, "argv": sys.argv, "threads": torch.get_num_threads(), "collects": gc.isenabled(),
    "modules": sorted(name for name in sys.modules if name.startswith("torch")),
    "main": sys.modules["__mp_main__"].__file__, "files": resource.getrlimit(resource.RLIMIT_NOFILE),
    "filters": repr(warnings.filters), "signals": [repr(signal.getsignal(number)) for number in range(1, 32)],
    "streams": [handler.stream is sys.stderr for handler in logging.getLogger("torch._dynamo").handlers],
    "seed": torch.initial_seed(),
}))
sys.exit(3)
"""
REPORT_FROZEN_OBJECTS = """
import atexit, gc, sys
import torch
assert gc.get_freeze_count()
atexit.unregister(gc.freeze)  # the tests' sitecustomize registers it
atexit._run_exitfuncs()
print(f"frozen at exit: {gc.get_freeze_count()}", file=sys.stderr)
"""
OWN_VARIABLES = ("KEEPSTEP_WORKER", "KEEPSTEP_PAGE", "KEEPSTEP_STACKS", "TORCHELASTIC_ERROR_FILE")


class SpareNode:
    """Starts spares of `train.py` as an agent does."""

    def __init__(self, folder: Path, variables: dict[str, str]) -> None:
        self.folder = folder
        self.script = folder / "train.py"
        self.script.write_text(DESCRIBE)
        self.spec = dataclasses.replace(
            spec(), script="train.py", launch="script", working_dir=str(folder), env=variables
        )
        self.workers = NodeWorkers(
            node="node",
            token="token",
            logs=LogStorage(folder),
            announcements=AnnouncedMembership(),
            on_exit=lambda *_: None,
        )
        self._count = 0

    def request(self, *, may_fork: bool = True) -> int:
        self._count += 1
        number, segments = self._count, self.folder / "segments"
        segments.mkdir(exist_ok=True)
        if not may_fork:
            self.workers._spare_forks[frozenset()].cancel()
        action = StartWorker(worker=number, node="node", slot=0, reason="a test", bootstrap="spare")
        starting = self.workers.start(action, self.spec, segments, segments / "socket")
        self.workers.expect_start(number, asyncio.create_task(starting))
        return number

    async def started(self, number: int):
        return await wait_until_async(lambda: self.workers.get(number), WAIT_S, "the spare")

    async def description(self, *, may_fork: bool) -> dict:
        worker = await self.started(self.request(may_fork=may_fork))
        await worker.process.wait(WAIT_S)
        errors = log_path(self.folder, worker.number, "stderr").read_text()
        assert worker.status == 3 and (FORKED in errors) == may_fork, errors + self.server_log()
        described = json.loads(log_path(self.folder, worker.number, "stdout").read_text())
        for name in OWN_VARIABLES:
            del described["variables"][name]
        return described

    async def log_of_normal_start(self, number: int) -> str:
        """End a spare before its imports, and assert that it is a new interpreter."""
        worker = await self.started(number)
        log = log_path(self.folder, number, "stderr")
        await wait_until_async(lambda: "sandbox:" in log.read_text(), WAIT_S, "its sandbox")
        await worker.process.end()
        assert FORKED not in log.read_text() and worker.status == -signal.SIGKILL
        return log.read_text()

    def server(self) -> psutil.Process:
        # Earlier tests may have left workers that their agents have released.
        children = [child for child in psutil.Process().children() if child.status() != psutil.STATUS_ZOMBIE]
        [server] = [child for child in children if "spare_server" in str(child.cmdline())]
        return server

    def server_log(self) -> str:
        return (self.folder / "logs/fork-server.log").read_text()


@asynccontextmanager
async def spare_node(folder: Path, **variables: str) -> AsyncIterator[SpareNode]:
    node = SpareNode(folder, {"TEST_PREFORK_SOCKET": "", **variables})
    try:
        yield node
    finally:
        await node.workers.end_all()
        node.workers.close()


@pytest.fixture(autouse=True)
def patient_spares(monkeypatch):
    monkeypatch.setattr(forkserver, "SPARE_WAIT_S", WAIT_S)
    monkeypatch.delenv("TORCHINDUCTOR_CACHE_DIR", raising=False)  # importing Dynamo sets it


@async_test
async def test_forked_spare_equals_a_started_one(tmp_path):
    async with spare_node(tmp_path, OMP_NUM_THREADS="2") as node:
        described = [await node.description(may_fork=may_fork) for may_fork in (True, True, False)]
    assert len({description.pop("seed") for description in described}) == 3
    assert described[0] == described[1] == described[2]


@async_test
async def test_forked_spare_unfreezes_inherited_objects_at_exit(tmp_path):
    async with spare_node(tmp_path) as node:
        node.script.write_text(REPORT_FROZEN_OBJECTS)
        worker = await node.started(node.request())
        await worker.process.wait(WAIT_S)
    errors = log_path(tmp_path, worker.number, "stderr").read_text()
    assert FORKED in errors and "frozen at exit: 0" in errors, errors


@async_test
async def test_spare_starts_normally_once_its_server_is_outdated_or_hangs(tmp_path, monkeypatch, caplog):
    async with spare_node(tmp_path) as node:
        await node.description(may_fork=True)
        node.script.write_text("import os\nos.environ['OMP_NUM_THREADS'] = '2'" + DESCRIBE)
        assert "line 2 of train.py" in await node.log_of_normal_start(node.request())
        node.script.write_text(DESCRIBE)

        (tmp_path / "sympy.py").touch()
        assert "would load sympy" in await node.log_of_normal_start(node.request())
        (tmp_path / "sympy.py").unlink()

        node.spec = dataclasses.replace(node.spec, env={**node.spec.env, "TORCH_LOGS": "recompiles"})
        assert "reads TORCH_LOGS" in await node.log_of_normal_start(node.request())

        monkeypatch.setattr(forkserver, "FORK_TIMEOUT_S", 0.5)
        node.server().suspend()
        await node.log_of_normal_start(node.request())
        assert "has not answered" in caplog.text


@pytest.mark.parametrize(
    ("number", "warning"), [(signal.SIGKILL, "has exited"), (signal.SIGSTOP, "are slow")]
)
@async_test
async def test_spare_starts_if_its_server_fails_during_the_imports(
    tmp_path, monkeypatch, caplog, number, warning
):
    monkeypatch.setattr(forkserver, "STALLED_S", 1.0)
    async with spare_node(tmp_path) as node:
        cancelled, wanted = node.request(), node.request()
        assert node.workers.cancel_start(cancelled) and not node.workers.cancel_start(cancelled)
        assert node.workers.hello_fields(())["workers"] == (wanted,)
        await wait_until_async(lambda: node.workers._spare_forks[frozenset()]._server, WAIT_S, "the server")
        node.server().send_signal(number)
        await node.log_of_normal_start(wanted)
        assert warning in caplog.text and node.workers.get(cancelled) is None


async def rejection_of_hook(folder: Path, module: str, code: str) -> str:
    """Return the server's log if it finds `module` on its PYTHONPATH."""
    (folder / "hooks").mkdir()
    (folder / f"hooks/{module}.py").write_text(code)
    async with spare_node(folder, PYTHONPATH=f"{folder}/hooks:{os.environ.get('PYTHONPATH', '')}") as node:
        await node.log_of_normal_start(node.request())
        return node.server_log()


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("import os; os.environ['DEVICE'] = os.environ['LOCAL_RANK']", "sets DEVICE"),
        ("import _thread, time; _thread.start_new_thread(time.sleep, (600,))", "a thread is running"),
        ("log = open('shared.log', 'w')", "shared.log is open"),
    ],
)
@async_test
async def test_server_with_state_that_cannot_be_forked_is_not_used(tmp_path, code, reason):
    assert reason in await rejection_of_hook(tmp_path, "sitecustomize", code)


@async_test
async def test_server_that_could_not_start_is_tried_again(monkeypatch):
    forks = forkserver.SpareForks()
    start_server = AsyncMock(side_effect=OSError("Stale file handle"))
    for retry_s in (0, 600, 600):
        monkeypatch.setattr(forkserver, "RETRY_S", retry_s)
        assert await forks.child(start_server) is None
    assert start_server.call_count == 2
