"""A copy of the checkout, in which tests run with or without a mutation."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.mutation import plugin
from tests.mutation.mutants import Mutant, MutationError, git
from tests.support import users

_POLL_S = 0.05
# A mutant may drop the guard of a kill, a deletion or a connection. These namespaces hide the machine's processes,
# shared memory and network. The shell remains as process 1, which reaps orphans.
_ISOLATED = (
    *("unshare", "--pid", "--net", "--kill-child", "--mount-proc"),
    *("sh", "-ec", 'mount -t tmpfs tmpfs /dev/shm; ip link set lo up; "$@"; exit', "sh"),
)


@dataclass(frozen=True)
class PytestRun:
    """The result of a pytest process, which stops at its first failure."""

    passed: frozenset[str] = frozenset()
    stopped_at: str | None = None  # the test or file that failed, crashed or hung
    timed_out: bool = False


class Workspace:
    """Holds the copy in `folder`. Use it from one thread at a time; `cancelled` ends its tests."""

    def __init__(
        self, root: Path, folder: Path, cancelled: threading.Event, *, timeout_s: float, slow_files: int
    ) -> None:
        self._slow_files = slow_files
        self._folder = folder
        self._copy = folder / "checkout"
        self._log = folder / "pytest.log"
        self._timeout_s = timeout_s
        self._cancelled = cancelled
        for path in git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0"):
            if (root / path).is_file():
                (self._copy / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(root / path, self._copy / path)
        home = self._copy / "build" / "home"
        home.mkdir(parents=True, exist_ok=True)
        users.give_to_user(folder)
        folder.chmod(0o755)
        self._environment = users.user_environment(os.environ, home) | {
            "PYTHONPATH": str(self._copy),  # subprocesses would otherwise import the installed checkout
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTEST_ADDOPTS": "",
            "CUDA_VISIBLE_DEVICES": "",
        }
        if users.can_switch():
            self._environment.pop("PYENV_ROOT", None)  # tests search it, but the user cannot read root's

    def run(self, tests: Sequence[str], mutant: Mutant | None, omitted: Collection[str] = ()) -> PytestRun:
        """Run `tests`, which are paths or node IDs, in their order."""
        (self._copy / plugin.OMITTED_FILE).write_text("\n".join(omitted))
        progress = self._copy / plugin.PROGRESS_FILE
        progress.write_text("")
        users.give_to_user(progress, recursive=False)
        with self._mutated(mutant) if mutant else contextlib.nullcontext(), self._pytest(tests) as process:
            exit_code = self._wait(process, progress)
        events: dict[str, list[str]] = {"started": [], "passed": [], "failed": [], "skipped": []}
        for line in progress.read_text().splitlines():
            event, _, nodeid = line.partition(" ")
            events[event].append(nodeid)
        passed = frozenset(events["passed"]).difference(events["failed"])
        if exit_code in (0, 5):  # 5 means that no test was selected
            return PytestRun(passed)
        if mutant is None and exit_code is not None and not events["started"]:
            raise MutationError(f"pytest fails even without a mutation:\n{self._log.read_text().strip()}")
        # No file has started if the mutant breaks the import of a conftest.py.
        stopped_at = (events["failed"] or events["started"] or tests[:1])[-1]
        return PytestRun(passed, stopped_at, timed_out=exit_code is None and not events["failed"])

    @contextlib.contextmanager
    def _mutated(self, mutant: Mutant) -> Iterator[None]:
        path = self._copy / mutant.path
        original = path.read_bytes()
        _write_source(path, mutant.apply(original))
        try:
            yield
        finally:
            _write_source(path, original)

    @contextlib.contextmanager
    def _pytest(self, tests: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
        options = ("-xq", "--tb=line", "--assert=plain", "-m", "not extended", "-p", plugin.__name__)
        command = [sys.executable, "-m", "pytest", *options, f"--slow-files={self._slow_files}", *tests]
        with (
            tempfile.TemporaryDirectory(dir=self._folder, ignore_cleanup_errors=True) as temporary,
            self._log.open("wb") as log,
        ):
            os.chmod(temporary, 0o1777)
            if can_isolate():
                command = [*_ISOLATED, *users.as_user(command, {"/tmp": Path(temporary)})]
            else:
                command = users.as_user(command)
            process = subprocess.Popen(
                command,
                cwd=self._copy,
                env=self._environment | {"TMPDIR": "/tmp" if can_isolate() else temporary},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def _wait(self, process: subprocess.Popen[bytes], progress: Path) -> int | None:
        """Return the exit code, or None if one test has taken too long."""
        size_bytes = 0
        deadline_s = time.monotonic() + self._timeout_s
        while process.poll() is None and time.monotonic() < deadline_s:
            if self._cancelled.wait(_POLL_S):
                raise MutationError("the run was cancelled")
            if progress.stat().st_size > size_bytes:
                size_bytes = progress.stat().st_size
                deadline_s = time.monotonic() + self._timeout_s
        return process.returncode


@functools.cache
def can_isolate() -> bool:
    """Return whether this process may create the namespaces. Only root may, and not in every container."""
    try:
        return subprocess.run([*_ISOLATED, "true"], capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


def _write_source(path: Path, source: bytes) -> None:
    path.write_bytes(source)
    # Python would reuse the bytecode of a source of the same size that was written in the same second.
    for cached in path.parent.glob(f"__pycache__/{path.stem}.*.pyc"):
        cached.unlink()
