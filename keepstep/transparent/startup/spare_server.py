"""The fork server for the spares, drills and successors of a job without `--preload`. Must not import torch.

Its children replace ranks that started normally, and must equal them. So it imports what a rank has imported when its
`import torch` returns, in the same order, and no more. It notes what those imports depend on. A child for which any
of that differs starts a new interpreter.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import importlib.metadata
import os
import socket
import stat
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent.startup.leading_imports import (
    NotForkableError,
    leading_imports,
    script_path_entries,
)
from keepstep.worker.process import forking, local_rank, output, script_runner
from keepstep.worker.process.forked_exit import keep_inherited
from keepstep.worker.process.heap import freeze_inherited, unfreeze_at_exit
from keepstep.worker.session.rank_environment import rank_variables

# It is absolute, because importlib.invalidate_caches() drops the finders of relative entries.
_RECORDED_PATH_ENTRY = "/dev/null/script-directory"
_LOCALE_VARIABLE = "LC_CTYPE"  # Python sets it at start-up if the locale is C


class _SharedImports:
    """The server's imports for the job's `command`, and their inputs. The constructor raises NotForkableError."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._leading = leading_imports(command)
        self._started_ns = time.time_ns()
        self._environment = _initial_environment()
        self.initial_cpus = os.sched_getaffinity(0)
        self._searched_modules: set[str] = set()
        self._read_variables: set[str] = set()
        self.startup_variables = _changes(self._environment, os.environ)
        if names := self.startup_variables.keys() - {_LOCALE_VARIABLE}:
            raise NotForkableError(f"a start-up hook of Python sets {min(names)}")
        if local_rank.device_order_is_fixed():
            raise NotForkableError("this node's accelerators may not survive a fork")
        self.import_variables = self._import()
        if names := self._read_variables & rank_variables():
            raise NotForkableError(f"importing torch reads {min(names)}")
        self._check_search_path()

    def check_child(self, environment: Mapping[str, str]) -> None:
        """Raise NotForkableError unless a new interpreter with this environment would make the same imports now."""
        from keepstep.transparent.sandbox.inputs.differences import edited_module

        # The child runs the ranks' version, whose first lines may differ from those that this server has read.
        if name := edited_module(before_ns=self._started_ns):
            raise NotForkableError(f"{name} was edited between the starts of the job and of this server")
        importlib.invalidate_caches()
        if leading_imports(self._command) != self._leading:
            raise NotForkableError("the script's first imports were edited")
        self._check_search_path()
        if names := self._read_variables & _changes(self._environment, environment).keys():
            raise NotForkableError(f"importing torch reads {min(names)}, which differs between workers")

    def _import(self) -> dict[str, str | None]:
        """Return the variables that the imports have changed."""
        # These are imported only now, so that a script that cannot be forked loses little time.
        from keepstep.transparent.integrations import catalog
        from keepstep.transparent.startup import bootstrap, spare  # noqa: F401

        if plugins := importlib.metadata.entry_points(group=catalog.ENTRY_POINT_GROUP):
            raise NotForkableError(f"the plugin {min(plugins.names)} is loaded before torch")
        catalog.declare()
        # Libraries copy the whole environment for their subprocesses, which must not count as reading these.
        for name in ("LOCAL_RANK", "KEEPSTEP_PAGE"):
            os.environ.pop(name, None)
        os.environ[spare.NVML_CHECK] = "1"
        before = dict(os.environ)
        with self._recording():
            for name in (*self._leading, "torch", "keepstep.transparent.hooks"):
                importlib.import_module(name)
        return _changes(before, os.environ)

    @contextlib.contextmanager
    def _recording(self) -> Iterator[None]:
        """Take the place of the script's directory in `sys.path`, since its code must only run in a sandbox."""
        entries = sys.path[: len(script_path_entries(self._command))]
        sys.path[: len(entries)] = [_RECORDED_PATH_ENTRY]
        sys.path_importer_cache[_RECORDED_PATH_ENTRY] = self
        patches = Patches()
        patches.method(os._Environ, "__getitem__", self._read_variable)
        yield
        patches.remove()
        if sys.path[0] != _RECORDED_PATH_ENTRY or sys.path_importer_cache.pop(sys.path[0], None) is not self:
            raise NotForkableError("importing torch changes the start of sys.path")
        sys.path[:1] = entries

    def find_spec(self, name: str, target: object = None) -> None:
        """Note a module that a normal start would look for in the script's directory."""
        self._searched_modules.add(name)

    def _read_variable(self, original: Callable[..., Any], environment: object, name: Any) -> Any:
        self._read_variables.add(os.fsdecode(name))
        return original(environment, name)

    def _check_search_path(self) -> None:
        entries = script_path_entries(self._command)
        for name in sorted(self._searched_modules):
            spec = PathFinder.find_spec(name, entries)
            # A directory without __init__.py gives way to any module of its name.
            if spec is not None and (spec.origin is not None or name not in sys.modules):
                raise NotForkableError(f"importing torch would load {name} from {entries[0]}")


def _initial_environment() -> dict[str, str]:
    pairs = (
        os.fsdecode(pair).partition("=") for pair in Path("/proc/self/environ").read_bytes().split(b"\0")
    )
    return {name: value for name, _, value in pairs if name}


def _changes(before: Mapping[str, str], now: Mapping[str, str]) -> dict[str, str | None]:
    return {name: now.get(name) for name in {*before, *now} if now.get(name) != before.get(name)}


def _check_process(agent: socket.socket) -> None:
    """Raise NotForkableError if this process has something that its children would lose or share."""
    if local_rank.device_order_is_fixed():
        raise NotForkableError("importing torch initializes a GPU driver")
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    # BLAS libraries have stopped their threads for that fork, and start new ones when they need them.
    if len(os.listdir("/proc/self/task")) > 1:
        raise NotForkableError("a thread is running once torch is imported")
    for number in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, agent.fileno()}:
        with contextlib.suppress(OSError):  # the listing's own descriptor is closed by now
            if stat.S_IFMT(os.fstat(number).st_mode) in (stat.S_IFREG, stat.S_IFSOCK, stat.S_IFIFO):
                target = os.readlink(f"/proc/self/fd/{number}")
                raise NotForkableError(f"{target} is open once torch is imported")


def _run_child(child: forking.ForkedChild, imports: _SharedImports) -> None:
    from keepstep.transparent.process import launch
    from keepstep.transparent.startup import bootstrap

    try:
        imports.check_child(child.order.environment)
    except NotForkableError as error:
        # With OMP_PROC_BIND, the imports have bound this thread.
        os.sched_setaffinity(0, imports.initial_cpus)
        forking.start_normally(child.order, str(error))
    print("keepstep: this process was forked with torch imported", file=sys.stderr, flush=True)
    unfreeze_at_exit()
    launch.change_variables(imports.startup_variables)
    launch.variables_of_imports.update(imports.import_variables)
    run = bootstrap.run if child.is_worker else script_runner.run
    run(child.order.command)


def main() -> None:
    """Serve the agent at the descriptor `sys.argv[1]`. The other arguments are the job's command."""
    agent = socket.socket(fileno=int(sys.argv[1]))
    output.tolerate_full_disk()  # before torch's log handlers take the streams, as in a rank
    gc.disable()  # the imports create about a million objects, and little garbage
    try:
        # Each child needs this call, which some container runtimes refuse.
        script_runner.set_proc_cmdline(sys.orig_argv, _initial_environment())
        imports = _SharedImports(sys.argv[2:])
        _check_process(agent)
    except Exception as error:
        reason = str(error) if isinstance(error, NotForkableError) else repr(error)
        print(f"keepstep: spares and drills are not forked: {reason}", flush=True)
        forking.report(agent, unsafe=reason)
        return
    gc.collect()
    freeze_inherited()  # keeps a child's garbage collector from writing to shared pages
    gc.enable()
    keep_inherited()
    print(f"keepstep: ready to fork spares and drills, after {time.process_time():.2f} s of CPU", flush=True)
    forking.report(agent, ready=True)
    _run_child(forking.serve(agent), imports)
