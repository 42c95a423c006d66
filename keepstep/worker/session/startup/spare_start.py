"""Start the script in a worker that has no rank yet, and wait for one if it is needed before `keepstep.init()`.

A Python script runs until it reads a rank variable (see `rank_environment`). The reads of any other program cannot
be intercepted, so it starts only when the rank is known. This module must not import torch.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

from keepstep.core.actions import Announce, AssignGpus, Prepare, Release
from keepstep.core.devices import NO_GPU
from keepstep.core.events import SelfCheckFailed, StorageFailed, WorkerIdle
from keepstep.core.failure_reports import STARTUP
from keepstep.core.launch import BEFORE_INIT, IDENTITY_PIPE_VARIABLE
from keepstep.core.types import Generation
from keepstep.errors import WireError
from keepstep.exit_codes import EXIT_FENCED, EXIT_ORPHANED, EXIT_RANK_READ
from keepstep.wire import codec
from keepstep.wire.memory.shared_memory import Phase, WorkerSegment
from keepstep.wire.messages import Fenced, Welcome
from keepstep.wire.transport import framing
from keepstep.wire.transport.agent_socket import connect_to_agent
from keepstep.worker.process import local_rank, mode, script_runner
from keepstep.worker.process.connections.agent_client import HANDSHAKE_TIMEOUT_S, Identity
from keepstep.worker.process.errors.storage_errors import storage_error
from keepstep.worker.process.inputs import input_recorder
from keepstep.worker.process.output import print_own
from keepstep.worker.process.timers.table import script_timers
from keepstep.worker.session.rank_environment import guard_rank_variables, set_rank_environment

RECONNECT_S = 0.2
IDLE_POLL_MS = 1000

#: The variables that a prestarted process received when it became a worker.
assigned_variables: dict[str, str] = {}


def _is_readable(descriptor: int, timeout_ms: int) -> bool:
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    return bool(poller.poll(timeout_ms))


def _await_identity(while_idle: Callable[[], None] = lambda: None) -> Identity:
    """Return this worker's identity. A prestarted process first waits for one, for as long as its agent lives."""
    descriptor = os.environ.pop(IDENTITY_PIPE_VARIABLE, None)
    if descriptor is not None and "KEEPSTEP_WORKER" not in os.environ:
        with open(int(descriptor), "rb") as pipe:
            if not _is_readable(pipe.fileno(), 0) and local_rank.cuda_driver_is_initialized():
                print_own("keepstep: exiting: the script has opened a GPU that a rank is using")
                os._exit(EXIT_RANK_READ)
            print_own("keepstep: this process was prestarted, and waits for its slot")
            while not _is_readable(pipe.fileno(), IDLE_POLL_MS):
                while_idle()
            # A child of the agent that waits for storage before it executes its program keeps the pipe open.
            if not (data := pipe.readline()):
                os._exit(EXIT_ORPHANED)
        assigned_variables.update(json.loads(data))
        os.environ.update(assigned_variables)
        with contextlib.suppress(OSError):  # only affects what /proc shows
            variables = {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.items()}
            script_runner.set_proc_cmdline(sys.orig_argv, variables)
    return Identity.from_environment()


@contextlib.contextmanager
def _connection(identity: Identity) -> Iterator[socket.socket]:
    """Open a control connection, and ignore its failure."""
    with contextlib.suppress(OSError, WireError), socket.socket(socket.AF_UNIX) as agent:
        agent.settimeout(HANDSHAKE_TIMEOUT_S)
        connect_to_agent(agent, identity.socket_path)
        framing.send_frame(agent, codec.encode(identity.hello("control")))
        yield agent


def report_once(event_of: Callable[[int], object]) -> None:
    """Send `event_of(worker)` from a worker that has no connection to its agent. It is lost if the agent is down."""
    identity = _await_identity()
    with _connection(identity) as agent:
        framing.send_frame(agent, codec.encode(event_of(identity.worker)))
        agent.shutdown(socket.SHUT_WR)
        while framing.recv_frame(agent) is not None:  # the agent closes its end once it has read the event
            pass


def report_unprotected(reason: str) -> None:
    """Tell the controller that this worker, which has not joined the job, cannot be protected."""
    input_recorder.stop()
    report_once(lambda worker: SelfCheckFailed(worker=worker, check=STARTUP, reason=reason.rstrip(".")))


def report_storage_failure(succeeded: bool) -> None:
    """Call when the script has ended, to report a failure on storage. Once it has a session, that does so."""
    is_prestarted = "KEEPSTEP_WORKER" not in os.environ
    if not (succeeded or is_prestarted or mode.chosen()) and (summary := storage_error(sys.exception())):
        report_once(lambda worker: StorageFailed(worker=worker, summary=summary))


class RankWaiter:
    """A temporary control connection. The agent repeats the assignment on the one that the session opens later.

    `on_message` receives the messages that do not concern the wait. `migrating` tells afterwards whether the
    rank's worker is still running, and `is_early` whether it may keep the rank. `generation` and `welcome` are what
    the agent has sent. With an `uncontained_reason`, the worker is asked to run nothing before it has a rank.
    """

    def __init__(self, on_message: Callable[[Any], None] = lambda message: None) -> None:
        self.uncontained_reason: str | None = None
        self.migrating = False
        self.is_early = False
        self.generation: Generation | None = None
        self.welcome: Welcome | None = None
        self._on_message = on_message
        self._sending = threading.Lock()
        self._agent: socket.socket | None = None
        self._last_sent: dict[type, object] = {}
        self._orphan_timeout_s = HANDSHAKE_TIMEOUT_S
        self._welcomed = False
        self._assigned: AssignGpus | None = None

    def gpu_target(self, rank: int) -> local_rank.GpuTarget | None:
        """Return where `rank` expects this slot's GPU, if the controller has said so for the job's current size."""
        assigned = self._assigned
        if (
            assigned is None
            or self.welcome is None
            or len(assigned.device_indexes) != self.welcome.world_size
        ):
            return None
        slot = self._identity.slot
        gpu = assigned.gpus[slot] if slot < len(assigned.gpus) else NO_GPU
        return local_rank.GpuTarget(gpu=gpu, device_index=assigned.device_indexes[rank])

    def send(self, message: object) -> None:
        """Send a message from any thread. The last one of each type is sent again after a reconnect."""
        with self._sending, contextlib.suppress(OSError):
            self._last_sent[type(message)] = message
            if self._agent is not None:
                framing.send_frame(self._agent, codec.encode(message))

    @script_timers.held()
    def wait(self, while_idle: Callable[[], None] = lambda: None) -> int:
        """Report this worker as idle and return its rank. Exits the process if it will never get one.

        `while_idle` is called after each second without a message.
        """
        self._identity = _await_identity(while_idle)
        self._segment = WorkerSegment.open(self._identity.segment_path, self._identity.open_segment)
        self._segment.enter(Phase.PARKED)
        lost_s = time.monotonic()
        while (rank := self._listen(while_idle)) is None:
            if self._welcomed:
                self._welcomed = False
                lost_s = time.monotonic()
            if time.monotonic() - lost_s > self._orphan_timeout_s:
                self._exit(f"no agent for {self._orphan_timeout_s:.0f} s", EXIT_ORPHANED)
            time.sleep(RECONNECT_S)
        self._segment.enter(Phase.SETUP)
        self._segment.close()
        return rank

    def _listen(self, while_idle: Callable[[], None]) -> int | None:
        """Return the assigned rank, or None if the connection ends first."""
        worker = self._identity.worker
        with _connection(self._identity) as agent:
            while (frame := framing.recv_frame(agent)) is not None:
                match codec.decode(frame):
                    case Welcome(orphan_timeout_s=timeout_s) as welcome:
                        self.welcome = welcome
                        self._welcomed = True
                        self._orphan_timeout_s = timeout_s
                        idle = WorkerIdle(
                            worker=worker,
                            readiness=BEFORE_INIT,
                            pid=os.getpid(),
                            uncontained_reason=self.uncontained_reason or "",
                        )
                        framing.send_frame(agent, codec.encode(idle))
                        agent.settimeout(None)
                        self._agent = agent
                        for sent in self._last_sent.copy().values():
                            self.send(sent)
                    case Announce(generation=generation) if worker in generation.members:
                        self.generation = generation
                        return generation.rank_of(worker)
                    case Prepare(rank=rank, is_early=is_early):
                        self.migrating = True
                        self.is_early = is_early
                        return rank
                    case AssignGpus() as assigned:
                        self._assigned = assigned
                    case Release():
                        self._exit("the job has finished", 0)
                    case Fenced(reason=reason):
                        self._exit(reason, EXIT_FENCED)
                    case message:
                        self._on_message(message)
                while self._welcomed and not _is_readable(agent.fileno(), IDLE_POLL_MS):
                    while_idle()
        return None

    def _exit(self, reason: str, status: int) -> NoReturn:
        print_own(f"keepstep: spare worker {self._identity.worker} exits: {reason}")
        self._segment.exit_status = status
        os._exit(status)


def wait_for_rank() -> int:
    """Report this worker as a spare and block until it has a rank. Exits the process if it will never get one."""
    print_own("keepstep: the rank is needed before keepstep.init(): waiting for one")
    return RankWaiter().wait()


def python_arguments(command: list[str]) -> list[str] | None:
    """Return the arguments if this interpreter can run the command itself, or None for any other program."""
    program = os.path.abspath(shutil.which(command[0]) or "")
    # The directory identifies the virtual environment, whose interpreter is only a link.
    if os.path.dirname(program) != os.path.dirname(sys.executable) or not os.path.samefile(
        program, sys.executable
    ):
        return None
    words = command[2:] if command[1:2] == ["-u"] else command[1:]
    runnable = words and (not words[0].startswith("-") or (words[0] in ("-m", "-c") and len(words) > 1))
    return words if runnable else None


def main() -> None:
    """Run the command in `sys.argv[1:]`."""
    command = sys.argv[1:]
    if (arguments := python_arguments(command)) is not None:
        with contextlib.suppress(OSError):  # only affects what `ps` shows
            script_runner.set_proc_cmdline(command, os.environ)
        if "RANK" not in os.environ:
            guard_rank_variables(wait_for_rank)
        command = [command[0], "-u", *arguments]
        input_recorder.begin(command)
        script_runner.run(command, on_end=report_storage_failure)
    else:
        execute(command)


def execute(command: list[str]) -> NoReturn:
    """Replace this process by any program, once it has a rank."""
    if "RANK" not in os.environ:
        # Wrapper scripts often derive CUDA_VISIBLE_DEVICES or a CPU binding from LOCAL_RANK.
        guard_rank_variables(wait_for_rank, keep_local_rank=bool(local_rank.cuda_devices()))
        rank = wait_for_rank()
        set_rank_environment(rank)
        os.environ["KEEPSTEP_FIXED_RANK"] = str(rank)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and exec would keep that
        signal.signal(number, signal.SIG_DFL)
    os.execvp(command[0], command)
