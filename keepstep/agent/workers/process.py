"""A process in its own session, monitored until it exits and killed together with its group.

A pidfd reports the exit at once. Where the kernel refuses pidfds, the process is polled instead.
An adopted process is not a child of this agent, so the kernel does not report its exit status.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from keepstep import clock
from keepstep.agent.workers import pidfd, procfs
from keepstep.system.linux import open_file_limits
from keepstep.system.subprocesses import popen
from keepstep.wire.forking import MAX_DESCRIPTORS, ForkChannel, ForkOrder, WaitingChild

# A process that survives SIGKILL for this long is stuck in the kernel.
KILL_DEADLINE_S = 10.0
STOPPED_CHECK_S = 0.1
# The rest of a group gets less, so that `Process.end` does not take a stuck child for a stuck leader.
GROUP_DEADLINE_S = 8.0
EXIT_POLL_S = 0.05
GROUP_POLL_S = 0.01
LOADER_WORKER_NAME = b"pt_data_worker\n"


def group_members(leader: int) -> list[int]:
    """Return the running processes of a group, excluding its leader."""
    return [
        pid
        for pid in procfs.pids_in({leader}, os.getpgid)
        if pid != leader and (found := procfs.stat(pid)) and found.state not in "ZX"
    ]


def _has_threads(pid: int, group: int) -> bool:
    """Return whether a member of the group can still hold files. Its main thread may have ended before the others."""
    found = procfs.stat(pid)
    return found is not None and found.group == group and (found.state not in "ZX" or found.threads > 1)


def signal_children(leader: int, number: int, *, wrapper: bool) -> None:
    """Signal the group, except processes whose death would prevent the script from saving a checkpoint.

    Those are DataLoader workers and a Python script's helpers that have no handler. With `wrapper`, the leader is
    some other program and the script itself may be any of the children.
    """
    for pid in group_members(leader):
        if procfs.read(pid, "comm") != LOADER_WORKER_NAME and (wrapper or procfs.catches(pid, number)):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)


class Process:
    """A process group leader. Create it with `start`, `fork`, `adopt` or `exited` in the event loop's thread.

    `status` is the exit code or the negated signal number, and None while running or if unknown. `started` is
    the start time in ticks since boot, which together with the PID identifies the process uniquely.

    Forked children keep their parent's GPU memory allocated. So a process whose group is killed with it is `alive`
    until that group has gone too, for at most GROUP_DEADLINE_S.

    Attributes:
        on_group_delay: Called with the leader's status, if the group outlasts it by more than a moment.
        before_kill: Awaited by `end` before its SIGKILL.
        leftovers: The members that have outlasted the deadline.
    """

    def __init__(
        self,
        pid: int,
        started: int,
        on_exit: Callable[[], None],
        child: subprocess.Popen[bytes] | None = None,
        kill_group_on_exit: bool = True,
        forked_by: ForkChannel | None = None,
    ) -> None:
        self.pid = pid
        self.started = started
        self.status: int | None = None
        self.signalled = False  # a stop signal has been forwarded
        self.on_group_delay: Callable[[int | None], None] | None = None
        self.leftovers: list[int] = []
        self.before_kill: Callable[[], Awaitable[None]] | None = None
        self._group_deadline_s = 0.0
        self._child = child
        self._forked_by = forked_by
        self._kill_group_on_exit = kill_group_on_exit
        self._on_exit = on_exit
        self._ended = asyncio.Event()
        self._pidfd = -1
        self._timer: asyncio.TimerHandle | None = None

    @classmethod
    async def start(
        cls,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: str | None,
        stdout: int,
        stderr: int,
        on_exit: Callable[[], None],
        kill_group_on_exit: bool = True,
        cpus: Collection[int] = (),
        pass_fds: Collection[int] = (),
        stdin: int | None = None,
    ) -> Process:
        """Start a process. `on_exit()` runs in the event loop when it exits. Raises OSError.

        With `kill_group_on_exit`, the rest of its group is killed at that point. Otherwise the caller must do
        so. Without `stdin`, its input is empty.
        """
        child = await popen(
            command,
            cpus=cpus,
            env=environment,
            cwd=directory,
            stdin=subprocess.DEVNULL if stdin is None else stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=pass_fds,
            start_new_session=True,  # detach from the terminal and the launcher's Ctrl-C
        )
        found = procfs.stat(child.pid)
        started = 0 if found is None else found.started
        process = cls(child.pid, started, on_exit, child, kill_group_on_exit)
        process._watch()
        return process

    @classmethod
    async def fork(
        cls,
        child: WaitingChild,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: str | None,
        stdout: int,
        stderr: int,
        on_exit: Callable[[], None],
        cpus: Collection[int] = (),
        pass_fds: Collection[int] = (),
        stdin: int | None = None,
        fallback: list[str] | None = None,
    ) -> Process:
        """Like `start`, for a Python command in a fork server's child. See `ForkOrder` for `fallback`."""
        # The agent has a higher limit than the child, which needs a few numbers above those that it is given.
        if pass_fds and max(pass_fds) + MAX_DESCRIPTORS >= open_file_limits(child.pid)[0]:
            raise OSError(f"file descriptor {max(pass_fds)} is beyond the limit of a forked process")
        order = ForkOrder(
            command=list(command),
            environment=dict(environment),
            directory=directory,
            cpus=sorted(cpus),
            fallback=fallback,
        )
        descriptors = {1: stdout, 2: stderr} | {number: number for number in pass_fds}
        if stdin is not None:
            descriptors[0] = stdin
        if fallback is None:  # it waits until the child has changed its directory
            await asyncio.to_thread(child.run, order, descriptors)
        else:
            child.run(order, descriptors)
        found = procfs.stat(child.pid)
        process = cls(child.pid, 0 if found is None else found.started, on_exit, forked_by=child.channel)
        process._watch()
        return process

    @classmethod
    def adopt(cls, pid: int, started: int, on_exit: Callable[[], None]) -> Process | None:
        """Monitor a process that a previous agent started, or return None if it has exited.

        `on_exit()` runs in the event loop when it exits.
        """
        process = cls(pid, started, on_exit)
        process._watch()
        # Check after opening the pidfd, to rule out PID reuse in between.
        if not _is_leader(pid, started):
            process.release()
            return None
        return process

    @classmethod
    def exited(cls, pid: int, started: int, status: int | None) -> Process:
        """Represent a process that exited while no agent was running. The caller must clean up its group."""
        process = cls(pid, started, lambda: None)
        process.status = status
        process._ended.set()
        return process

    @property
    def alive(self) -> bool:
        return not self._ended.is_set()

    def owns(self, pid: int) -> bool:
        """Return whether `pid` is this process or a member of its group."""
        found = procfs.stat(pid)
        return self.alive and found is not None and found.group == self.pid

    def send(self, number: int) -> None:
        """Signal only the leader, unless it has exited."""
        if not self.alive:
            return
        if self._pidfd >= 0:
            with contextlib.suppress(OSError):  # it has exited, or a sandbox refuses this call
                pidfd.send_signal(self._pidfd, number)
                return
        if not self._has_exited():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def forward(self, number: int, grace_s: float, *, wrapper: bool) -> None:
        """Send a stop signal to the leader and its children, at most once.

        With `wrapper`, the children keep their grace period even if the leader (a shell, say) exits at once.
        """
        if self.alive and not self.signalled:
            self.signalled = True
            self._group_deadline_s = clock.running_s() + grace_s if wrapper else 0.0
            signal_children(self.pid, number, wrapper=wrapper)
            self.send(number)

    def kill(self) -> None:
        """Send SIGKILL to the whole group, which also ends stopped processes. Idempotent."""
        if not self.alive:
            return
        if self._child is None:
            self.send(signal.SIGKILL)
            found = procfs.stat(self.pid)
            if found is not None and found.started != self.started:
                return  # its new parent reaped it and the PID was reused
        # A child's PID cannot be reused for another group until this agent reaps it.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)

    async def end(self, grace_s: float = 0.0, *, signalled: bool = False) -> bool:
        """Send SIGTERM (unless `signalled`), wait `grace_s` seconds, then kill the group.

        Returns False if the process survives SIGKILL for KILL_DEADLINE_S.
        """
        deadline_s = clock.running_s() + grace_s
        if grace_s > 0 and not signalled and not self.signalled:
            self.send(signal.SIGTERM)
        # A stopped process cannot handle SIGTERM, so do not wait for it.
        while (left_s := deadline_s - clock.running_s()) > 0 and not self._stopped():
            if await self.wait(min(left_s, STOPPED_CHECK_S)):
                return True
        if self.before_kill is not None:
            await self.before_kill()
        self.kill()
        return await self.wait(KILL_DEADLINE_S)

    async def wait(self, timeout_s: float) -> bool:
        """Wait for the process to exit. Return False on timeout."""
        try:
            await asyncio.wait_for(self._ended.wait(), timeout_s)
        except TimeoutError:
            return False
        return True

    def release(self) -> None:
        """Stop monitoring the process and leave it running."""
        if self._timer is not None:
            self._timer.cancel()
        if self._pidfd >= 0:
            asyncio.get_running_loop().remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1

    def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._pidfd = pidfd.open_process(self.pid)
        except OSError:
            self._timer = loop.call_later(EXIT_POLL_S, self._poll)
        else:
            loop.add_reader(self._pidfd, self._handle_exit)

    def _poll(self) -> None:
        if self._has_exited():
            self._handle_exit()
        else:
            self._timer = asyncio.get_running_loop().call_later(EXIT_POLL_S, self._poll)

    def _has_exited(self) -> bool:
        """Return whether all of the leader's threads have ended."""
        if self._child is not None:
            return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
        if (found := procfs.stat(self.pid)) is None:  # also when this agent is out of descriptors
            return not os.path.exists(f"/proc/{self.pid}")
        return found.started != self.started or (found.state in "ZX" and found.threads <= 1)

    def _stopped(self) -> bool:
        found = procfs.stat(self.pid)
        return found is not None and found.state in "Tt"

    def _handle_exit(self) -> None:
        loop = asyncio.get_running_loop()
        if self._pidfd >= 0:
            loop.remove_reader(self._pidfd)
        if clock.running_s() < self._group_deadline_s and group_members(self.pid):
            self._timer = loop.call_later(STOPPED_CHECK_S, self._handle_exit)
            return
        members = []
        if self._kill_group_on_exit:
            # DataLoader workers also hold the dead process's sockets open, hiding its exit from peers.
            self.kill()
            with contextlib.suppress(OSError):  # an agent that is out of descriptors must still see the exit
                members = procfs.pids_in({self.pid}, os.getpgid)
        self._wait_for_group(members, clock.running_s())

    def _wait_for_group(self, members: list[int], killed_s: float) -> None:
        """Poll the killed members. The leader stays a zombie meanwhile, so that its PID is not reused."""
        members = [pid for pid in members if _has_threads(pid, self.pid)]
        waited_s = clock.running_s() - killed_s
        if not members or waited_s >= GROUP_DEADLINE_S:
            self.leftovers = members
            self._reap()
            return
        self._timer = asyncio.get_running_loop().call_later(
            GROUP_POLL_S, self._wait_for_group, members, killed_s
        )
        if waited_s >= EXIT_POLL_S and self.on_group_delay is not None:
            report, self.on_group_delay = self.on_group_delay, None
            report(self._zombie_status())

    def _zombie_status(self) -> int | None:
        found = procfs.stat(self.pid)
        if found is None or found.state != "Z" or found.started != self.started:
            return None
        return os.waitstatus_to_exitcode(found.exit_code)

    def _reap(self) -> None:
        if self._child is not None:
            result = os.waitid(os.P_PID, self.pid, os.WEXITED)
            assert result is not None  # only with WNOHANG
            self.status = result.si_status if result.si_code == os.CLD_EXITED else -result.si_status
            # Already reaped, so subprocess must not wait for this PID again.
            self._child.returncode = self.status
        elif self._forked_by is not None:
            # The fork server keeps the process as a zombie until its status has been read.
            self.status = self._zombie_status()
            self._forked_by.release(self.pid)
        self.release()
        self._ended.set()
        self._on_exit()


def _is_leader(pid: int, started: int) -> bool:
    """Return whether this exact process is still running as its session's leader."""
    found = procfs.stat(pid)
    return found is not None and found.started == started and found.session == pid and found.state not in "ZX"
