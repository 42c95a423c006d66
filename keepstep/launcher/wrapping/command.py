"""Run a wrapped command to its end, forward signals to its jobs, and report if it starts none."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.agent.workers import procfs
from keepstep.agent.workers.kept_directory import KeptDirectory
from keepstep.config.explicit import explicit_settings
from keepstep.config.options import scheduler_variables
from keepstep.config.script_check import LAUNCHERS, executable_command
from keepstep.config.settings import SETTINGS, STOP_SIGNALS, resolve
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_INTERNAL, EXIT_USAGE
from keepstep.launcher.wrapping.checkpoint_dirs import command_digest
from keepstep.launcher.wrapping.context import (
    CONTEXT_VARIABLE,
    DIRECT_COMMAND,
    SITE_DIRECTORY,
    UNFINISHED_COMMAND,
    WrapperContext,
    shell_exit_code,
    start_child,
    variable_digest,
)
from keepstep.system.paths import exists, is_file

POLL_S = 0.2
NOTICE_AFTER_S = 60.0
BACKGROUND_START_S = 20.0  # for a launcher that a script leaves in the background when it exits
_SI_KERNEL = 0x80  # the terminal sent the signal, to the whole process group
# Scripts often overwrite PYTHONPATH. This program precedes each launcher on PATH, and restores the hooks.
_SHIM = """#!{python} -IS
import os, sys
folder, name = os.path.split(sys.argv[0])
os.environ["PATH"] = os.pathsep.join(path for path in os.get_exec_path() if path != folder)
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [{site!a}, os.environ.get("PYTHONPATH")]))
os.execvp(name, [name, *sys.argv[1:]])
"""
_MAX_SHEBANG_PATH = 120


class _StartedJob(NamedTuple):
    pid: int
    started: int
    exit_code: int = EXIT_INTERNAL  # unless it has recorded one

    @property
    def is_running(self) -> bool:
        stat = procfs.stat(self.pid)
        return stat is not None and stat.started == self.started and stat.state != "Z"


def run_wrapped(
    subcommand: str, given: Mapping[str, str], words: Sequence[str], warn: Callable[[str], None]
) -> int:
    """Run the user's command, and return the exit code for `keepstep SUBCOMMAND`.

    Raises:
        UsageError: For a bad option, if the command cannot start, or if it must start a job and does not.
    """
    settings = resolve(given, os.environ, Path.cwd(), given.get("config"))
    command = executable_command(words)
    try:
        if os.environ.get("KEEPSTEP_DISABLE") == "1" and subcommand == "run":
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            os.execvp(command[0], command)
        _hide_spare_nodes(subcommand, settings)
        with tempfile.TemporaryDirectory(prefix="keepstep-command-", ignore_cleanup_errors=True) as folder:
            context = WrapperContext(
                subcommand=subcommand,
                flags=_flags(given, settings),
                words=[variable_digest("", word) for word in words[1:]],
                command=command_digest(words),
                directory=os.getcwd(),
                folder=folder,
                prefix=sys.prefix,
                inherited=list(itertools.starmap(variable_digest, os.environ.items())),
                signals=list({*STOP_SIGNALS, *settings["signals_to_handle"], settings["drain_signal"]}),
                has_spares=settings["spares"] > 0,
                strict=settings["require_protection"] or subcommand == "controller",
            )
            with context.lock_file.open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                try:
                    return _WrappedCommand(context, words[0], warn).run(command)
                finally:
                    lock.write("exited")
    except OSError as error:
        raise UsageError(f"cannot run {words[0]}: {error.strerror}") from None


def _hide_spare_nodes(subcommand: str, settings: Mapping[str, Any]) -> None:
    """Give the command the ranks' counts, since a shell script may compute a batch size from them."""
    shared = scheduler_variables(subcommand, settings, os.environ).for_nodes(settings["nnodes"].most)
    for name in shared.keys() & os.environ.keys():
        # The job that the command starts finds its spare nodes through the step's variables.
        if not name.startswith("SLURM_STEP"):
            os.environ[name] = shared[name]


def _flags(given: Mapping[str, str], settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the options that must hold in another directory, and whatever the launcher passes."""
    own = {name: value for name, value in os.environ.items() if name.startswith("KEEPSTEP_")}
    flags = dict(given)
    explicit = explicit_settings(given, own, Path.cwd())
    for setting in SETTINGS:
        value = settings[setting.key]
        if isinstance(value, Path):
            flags[setting.key] = str(value.absolute())
        elif setting.torchrun and setting.key in explicit:
            flags[setting.key] = setting.format(value) or ""
    if "token_file" not in given and "KEEPSTEP_JOB_TOKEN" in own:  # only a flag overrides this variable
        flags.pop("token_file", None)
    if is_file(settings["file"].path):
        flags["config"] = str(settings["file"].path.absolute())
    return flags


def _environment(context: WrapperContext) -> dict[str, str]:
    context.programs.mkdir()
    if len(os.fsencode(sys.executable)) <= _MAX_SHEBANG_PATH and " " not in sys.executable:
        for name in filter(shutil.which, LAUNCHERS):
            (context.programs / name).write_bytes(
                os.fsencode(_SHIM.format(python=sys.executable, site=SITE_DIRECTORY))
            )
            (context.programs / name).chmod(0o700)
    sizes = context.flags.keys() & {"nnodes", "nproc_per_node"}
    return {
        **os.environ,
        **{f"PET_{key.upper()}": context.flags[key] for key in sizes},  # torchrun's defaults
        CONTEXT_VARIABLE: context.encode(),
        "PATH": os.pathsep.join([str(context.programs), *os.get_exec_path()]),
        "PYTHONPATH": os.pathsep.join(filter(None, [SITE_DIRECTORY, os.environ.get("PYTHONPATH")])),
    }


class _WrappedCommand:
    def __init__(self, context: WrapperContext, name: str, warn: Callable[[str], None]) -> None:
        self._context, self._name, self._warn = context, name, warn
        self._signalled = False
        self._known: dict[int, _StartedJob] = {}  # the system may delete old temporary files
        self._stopped_pids: set[int] = set()
        # The command's later jobs need the launchers, and the numbers that the earlier ones have taken.
        folder = Path(context.folder)
        self._files = KeptDirectory(
            folder,
            folders=(folder, context.programs),
            copied=("bin/*", "job-*", "checkpoints-*"),
            linked=lambda: [context.lock_file.name],
        )

    def run(self, command: Sequence[str]) -> int:
        context = self._context
        # A shell's children inherit the pipe, which therefore stays open while any runs in the background.
        descendants, inherited = os.pipe()
        os.set_inheritable(inherited, True)
        process = start_child(command, env=_environment(context), close_fds=False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, context.signals)
        os.close(inherited)
        try:
            self._wait(process, descendants)
        finally:
            self._files.close()
            os.close(descendants)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        code, jobs = shell_exit_code(process.returncode), self._jobs()
        if self._signalled:  # a shell dies at once, while its job may still drain or save
            stopped = [job for job in jobs if job.pid in self._stopped_pids]
            return stopped[-1].exit_code if stopped and stopped[-1].exit_code != EXIT_INTERNAL else code
        if code == 0 and len(jobs) == 1 and exists(context.claim_file(1)):
            with contextlib.suppress(OSError):
                Path(context.flags["checkpoint_dir"], UNFINISHED_COMMAND).unlink()
        if jobs and context.subcommand == "controller":  # a scheduler acts on the controller's code
            if jobs[0].exit_code == EXIT_USAGE:
                raise UsageError(f"the job of {self._name} could not start")
            return jobs[0].exit_code or code
        if not jobs and context.strict:
            raise UsageError(
                f"{self._name} exited with code {code} without starting a job that Keepstep can protect"
            )
        if not jobs and not exists(context.notice_file):
            self._warn(
                f"{self._name} started no ranks through a supported launcher, so nothing was protected. Use: {DIRECT_COMMAND}"
            )
        return code or (EXIT_USAGE if context.strict and exists(context.notice_file) else 0)

    def _wait(self, process: subprocess.Popen[bytes], descendants: int) -> None:
        alive_s = time.monotonic()
        notice_s = alive_s + NOTICE_AFTER_S
        while True:
            with contextlib.suppress(OSError):
                self._files.restore()
            now_s, has_exited, jobs = time.monotonic(), process.poll() is not None, self._jobs()
            if not has_exited:
                alive_s = now_s
            elif not any(job.is_running for job in jobs) and (
                self._signalled
                or now_s > alive_s + BACKGROUND_START_S
                or select.select([descendants], [], [], 0)[0]
            ):
                return
            if now_s > notice_s and not jobs and not exists(self._context.notice_file):
                notice_s = float("inf")
                self._warn(
                    f"{self._name} has not started ranks through a supported launcher yet. If it is training, "
                    f"it is unprotected. Use: {DIRECT_COMMAND}"
                )
            received = signal.sigtimedwait(self._context.signals, POLL_S)
            if received is not None and received.si_signo in self._context.signals:
                self._signalled = True
                if received.si_code != _SI_KERNEL or received.si_signo == signal.SIGHUP:
                    process.send_signal(received.si_signo)
                for job in self._jobs():  # a shell does not forward signals
                    with contextlib.suppress(ProcessLookupError):
                        if job.is_running:
                            self._stopped_pids.add(job.pid)
                            os.kill(job.pid, received.si_signo)

    def _jobs(self) -> list[_StartedJob]:
        with contextlib.suppress(FileNotFoundError):
            for number in itertools.count(1):
                if fields := self._context.job_file(number).read_text().split():
                    self._known[number] = _StartedJob(*map(int, fields))
        return list(self._known.values())
