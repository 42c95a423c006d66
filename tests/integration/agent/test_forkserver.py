"""A forked worker is indistinguishable from a normally started one."""

from __future__ import annotations

import asyncio
import functools
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.agent.workers.forkserver import ForkServer, Preloader
from keepstep.agent.workers.process import Process
from keepstep.errors import UsageError
from keepstep.wire.forking import ForkOrder
from tests.support.waiting import wait_until_async

DESCRIBE = """
import json, os, random, signal, sys
print(json.dumps({
    "argv": sys.argv, "orig_argv": sys.orig_argv, "path": sys.path[0], "name": __name__, "file": __file__,
    "main": sys.modules["__main__"].__file__, "directory": os.getcwd(), "leader": os.getsid(0) == os.getpid(),
    "environment": dict(os.environ), "interrupt": signal.getsignal(signal.SIGINT) is signal.default_int_handler,
}))
print("aloud", file=sys.stderr)
if "raise" in sys.argv:
    raise ValueError("its own")
if "wait" in sys.argv:
    signal.pause()
sys.exit(3)
"""
# Cleanup that scripts leave to interpreter shutdown.
END = """
import atexit, json, sys, threading, time, weakref

class Resource:
    def __del__(self):
        print("deleted, its globals are there:", json is not None)

class Held(Resource):
    def __init__(self):
        self.myself = self

def later():
    time.sleep(0.2)
    print("a thread ends its work")

resource, held = Resource(), Held()
sys.modules["_ffi.lib"] = object()  # as cffi does, on which cryptography and soundfile build
# A library that is still referenced, with a callback that expects Python to set its globals to None.
json.library = sys.modules["library"] = type(sys)("library")
exec("registry = set(); callback = lambda _: registry", vars(json.library))
json.reference = weakref.ref(json.library.registry, json.library.callback)
log = open("log.txt", "w")
log.write("never closed")
finalizer = weakref.finalize(resource, print, "finalized")
atexit.register(print, "at exit")
threading.Thread(target=later).start()
sys.exit("told at the end" if "text" in sys.argv else int(sys.argv[1]))
"""
IGNORED_VARS = ("LC_CTYPE", "TEST_PREFORK_SOCKET")  # each interpreter coerces a C locale itself


def async_test(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(test(**fixtures))

    return run


@asynccontextmanager
async def serving() -> AsyncIterator[ForkServer]:
    server = await ForkServer.preloading("json", dict(os.environ))
    try:
        await server.ready()
        yield server
    finally:
        server.close()


class Started:
    """Runs `python -u look.py ...`, forked from `server` or started normally."""

    async def start(
        self, folder: Path, *words: str, server: ForkServer | None, way: str = "look.py", text: str = DESCRIBE
    ) -> Started:
        (folder / "look.py").write_text(text)
        self._log = folder / "log.txt"
        self._log.unlink(missing_ok=True)
        self._out, self._err = folder / f"out-{server is None}", folder / f"err-{server is None}"
        self.ended = asyncio.Event()
        with self._out.open("wb") as out, self._err.open("wb") as err:
            how = {
                "directory": str(folder),
                "stdout": out.fileno(),
                "stderr": err.fileno(),
                "on_exit": self.ended.set,
            }
            command = [sys.executable, "-u", *way.split(), *words]
            environment = {"PATH": os.environ["PATH"], "KEEPSTEP_PAGE": "/here", "ONE": "1"}
            if server is None:
                self.process = await Process.start(command, environment, **how)  # type: ignore[arg-type]
            else:
                self.process = await Process.fork(server.channel.fork(), command, environment, **how)  # type: ignore[arg-type]
        return self

    async def seen(self) -> dict[str, object]:
        """Wait for the exit and return the process's self-description and status."""
        await asyncio.wait_for(self.ended.wait(), 60)
        message = json.loads(self._out.read_text().splitlines()[0])
        for name in IGNORED_VARS:
            message["environment"].pop(name, None)
        return {**message, "stderr": self._err.read_text(), "status": self.process.status}

    async def left(self) -> dict[str, object]:
        """Wait for the exit and return the process's output and status."""
        await asyncio.wait_for(self.ended.wait(), 60)
        out, err, log = (path.read_text() for path in (self._out, self._err, self._log))
        return {"out": out, "err": err, "log": log, "status": self.process.status}


@pytest.mark.parametrize("way", ["look.py", "-m look"])
@pytest.mark.parametrize("word", ["quiet", "raise"])
@async_test
async def test_forked_worker_matches_a_started_one(tmp_path: Path, way: str, word: str) -> None:
    async with serving() as server:
        forked = await (await Started().start(tmp_path, word, server=server, way=way)).seen()
    assert forked == await (await Started().start(tmp_path, word, server=None, way=way)).seen()
    assert forked["status"] == (1 if word == "raise" else 3)


@pytest.mark.parametrize("word", ["0", "5", "-1", "text"])
@async_test
async def test_forked_worker_shuts_down_like_a_started_one(tmp_path: Path, word: str) -> None:
    async with serving() as server:
        forked = await (await Started().start(tmp_path, word, server=server, text=END)).left()
    started = await (await Started().start(tmp_path, word, server=None, text=END)).left()
    assert forked == started
    assert forked["log"] == "never closed"
    assert sorted(str(forked["out"]).splitlines()) == [
        "a thread ends its work",
        "at exit",
        *["deleted, its globals are there: True"] * 2,
        "finalized",
    ]


@async_test
async def test_forked_worker_exposes_its_command_environment_and_exit_signal(tmp_path: Path) -> None:
    async with serving() as server:
        started = await Started().start(tmp_path, "wait", server=server)
        seen = psutil.Process(started.process.pid)
        assert seen.cmdline() == [sys.executable, "-u", "look.py", "wait"]
        assert seen.environ()["KEEPSTEP_PAGE"] == "/here"
        started.process.kill()
        await asyncio.wait_for(started.ended.wait(), 60)
        assert started.process.status == -signal.SIGKILL


@async_test
async def test_forked_workers_have_seeds_of_their_own(tmp_path: Path) -> None:
    text = "import pathlib, torch; pathlib.Path('log.txt').write_text(str(torch.rand(4)))"
    async with serving() as server:
        first, second = [
            await (await Started().start(tmp_path, server=server, text=text)).left() for _ in range(2)
        ]
    assert first["log"] != second["log"]


@async_test
async def test_workers_outlive_their_server(tmp_path: Path) -> None:
    async with serving() as server:
        started = await Started().start(tmp_path, "wait", server=server)
    assert psutil.pid_exists(started.process.pid) and started.process.alive
    started.process.kill()
    await asyncio.wait_for(started.ended.wait(), 60)


@async_test
async def test_preload_runs_once_and_defers_worker_starts() -> None:
    forks = Preloader()
    created = []

    def environment() -> dict[str, str]:
        created.append(1)
        return dict(os.environ)

    try:
        loading = asyncio.gather(*(forks.load("json", environment) for _ in range(3)))
        await asyncio.sleep(0)
        assert not loading.done()
        await asyncio.wait_for(loading, 60)
        assert len(created) == 1
    finally:
        forks.close()


@async_test
async def test_missing_directory_or_module_is_reported(tmp_path: Path) -> None:
    async with serving() as server:
        order = ForkOrder(command=["python", "-u", "x.py"], environment={}, directory=str(tmp_path / "none"))
        with pytest.raises(OSError, match="No such file"):
            server.channel.fork().run(order, {1: 1, 2: 2})
    broken = Preloader()
    with pytest.raises(UsageError, match="--preload: cannot import no_such_module"):
        await broken.load("json,no_such_module", lambda: dict(os.environ))
    await broken.load("json", lambda: dict(os.environ))  # as when the modules' storage has returned
    assert broken.server is not None
    broken.close()


@async_test
async def test_child_without_an_order_is_reaped() -> None:
    async with serving() as server:
        child = await server.fork()
        child.discard()
        await wait_until_async(lambda: not psutil.pid_exists(child.pid), 60, "the child to be reaped")


@async_test
async def test_server_tells_a_childs_exit_status() -> None:
    async with serving() as server:
        child = server.channel.fork()
        assert server.channel.exit_status(child.pid) is None
        child.run(
            ForkOrder(command=["python", "-u", "-c", "exit(3)"], environment={}, directory=None), {2: 2}
        )
        assert await wait_until_async(lambda: server.channel.exit_status(child.pid), 60, "its exit") == 3
