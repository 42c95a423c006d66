"""`DefaultStore`: where the script's store requests go in a rank, a warm-up and a recovery. See README.md."""

from __future__ import annotations

import contextlib
import functools
import json
import mmap
import os
import re
import threading
from concurrent.futures import Future
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.errors import KeepstepError
from keepstep.transparent import sandbox
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.issuer import POLL_S, Issuer
from keepstep.transparent.collectives.operations.results import Key
from keepstep.transparent.collectives.reconnector import Reconnector
from keepstep.transparent.collectives.store_server import NativeStore, StoreAddress, StoreHost, WrittenKeys
from keepstep.transparent.problems import Problem
from keepstep.transparent.process import launch
from keepstep.transparent.sandbox.network import guard
from keepstep.transparent.sandbox.network.peers import SocketAddress
from keepstep.worker.groups.script_store import StoreCall
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.forked_children import ThreadLocal
from keepstep.worker.session.session import Session

# In a recovery, the copies of all ranks pass through one agent.
MAX_RANK_BYTES = 8 << 20
MAX_JOB_BYTES = 256 << 20
_FAILURE_NEWS_S = 10.0
_EXIT_WAIT_S = 30.0
_CONNECT_TIMEOUT = timedelta(seconds=30)
_ERRORS = (RuntimeError, OSError, KeepstepError)
_WITHOUT_ANSWER = ("set", "multi_set", "append", "queue_push")
_DEFAULT_PREFIX = re.compile(r"^default_pg\d*/")

_NAME = "the default store"
USES_STORE = Problem(
    _NAME,
    "its requests cannot be replayed",
    "Use collectives instead after the first optimizer step, or turn off the feature that uses the store.",
)
_UNRECORDED = Problem(
    _NAME, "a replacement would lack the answer to an early request", "Call init_process_group() first."
)
_FORK_WRITES = Problem(_NAME, "a recovery would lose what a forked process writes", "Write from the rank.")
_QUEUE = Problem(
    _NAME, "a recovery would lose the items of a queue", "Empty the queue before optimizer.step()."
)


class _Rank(NamedTuple):
    session: Session
    issuer: Issuer
    reconnector: Reconnector


@dataclass(slots=True)
class _GenerationServer:
    """The server as one generation knows it. `address` is set once it has the keys.

    Attributes:
        has_completed: Before this generation, the rank had completed collectives of the step segment.
    """

    link: GenerationGroups
    has_completed: bool
    address: Future[StoreAddress] = field(default_factory=Future)


def launch_address() -> StoreAddress:
    """Return MASTER_ADDR and MASTER_PORT as the launcher has set them."""
    environment = launch.original().environment
    return StoreAddress(environment.get("MASTER_ADDR", "127.0.0.1"), int(environment.get("MASTER_PORT", 0)))


def _runs_beside_the_job() -> bool:
    """Ranks that resume from a checkpoint are in the sandbox too, but they are the job."""
    return sandbox.active() and (launch.is_spare() or guard.is_active())


class DefaultStore:
    """This process's side of the store. Any thread may make requests, also before `attach`.

    Attributes:
        written: Part of the rank's snapshot.
    """

    def __init__(self) -> None:
        self.written = WrittenKeys()
        self._pid = os.getpid()
        self._rank: _Rank | None = None
        self._server: _GenerationServer | None = None
        self._host: StoreHost | None = None
        self._hosting = threading.Lock()
        self._clients = ThreadLocal()
        self._filled_queues: set[str] = set()
        self._lasting_problem: Problem | None = None
        self._is_in_setup = True
        self._private = dist.HashStore()
        self._private.set_timeout(timedelta(milliseconds=1))
        # Forks share these two.
        self._fork_has_written = mmap.mmap(-1, 1)
        self._latest_address = mmap.mmap(-1, 512)
        os.register_at_fork(after_in_child=self._close_in_child)

    def _close_in_child(self) -> None:
        if self._host is not None:
            self._host.close_in_child()

    # ---- the server -----------------------------------------------------------------------------

    @property
    def is_served(self) -> bool:
        """Whether Keepstep is known to provide the server at MASTER_PORT."""
        return self._rank is not None or self._host is not None

    def serve_early(self) -> None:
        """On rank 0, serve the ranks that use the store before they join the job. Raises if the port is taken."""
        if self.is_served or os.getpid() != self._pid or _runs_beside_the_job():
            return
        with self._hosting:
            address = launch_address()
            is_host = os.environ.get("RANK") == "0" and SocketAddress(address.host).is_on_this_host()
            if is_host and self._host is None:
                self._host = StoreHost(address)
                self._host.start()

    def attach(self, session: Session, issuer: Issuer, reconnector: Reconnector) -> None:
        """Call in the first `init_process_group`."""
        self._rank = _Rank(session, issuer, reconnector)
        if not session.groups.warming_up:
            self.connect(restores=False)

    def connect(self, *, restores: bool = True) -> None:
        """Find this generation's server, in the background. Call before `start_replay`, with the snapshot restored."""
        if self._rank is None or (link := self._rank.reconnector.link) is None:
            return
        log = self._rank.issuer.log
        with log.lock:
            has_completed = any(channel.completed for channel in log.channels.values())
            server = _GenerationServer(link, has_completed)
            self._server = server
        arguments = (server, self.written.encoded() if restores else None)
        threading.Thread(target=self._find, args=arguments, name="keepstep-store", daemon=True).start()

    def _find(self, server: _GenerationServer, written: str | None) -> None:
        """The waits last until the replacements have their state. A newer generation aborts them."""
        link = server.link
        try:
            if written:
                link.store.set(f"script/keys/{link.rank}", written)
            if written is not None:
                link.store.set(f"script/has-keys/{link.rank}", "1" if written else "0")
            if link.rank == 0:
                link.store.set("script/server", json.dumps(self._serve(link, restores=written is not None)))
            text = link.store.get_within("script/server", MAX_TIMEOUT_S)
            if isinstance(found := json.loads(text), str):
                raise dist.DistStoreError(found)
            self._latest_address[:] = text.ljust(len(self._latest_address), b"\0")
            server.address.set_result(StoreAddress(*found))
        except Exception as error:  # it matters only to a script that uses the store
            server.address.set_exception(dist.DistNetworkError(f"{_NAME} has no server: {error}"))

    def _serve(self, link: GenerationGroups, *, restores: bool) -> StoreAddress | str:
        """Return the server's address, or the error to pass to the other ranks."""
        parts = []
        try:
            if restores:
                flags = link.store.gather("script/has-keys/", len(link.generation.ranks), MAX_TIMEOUT_S)
                writers = [rank for rank, flag in enumerate(flags) if flag == b"1"]
                parts = [link.store.get(f"script/keys/{rank}") for rank in writers]
            with self._hosting:
                if link.is_closed:
                    return "this generation is over"
                host = self._host = self._host or _listen(link.session)
                if restores:
                    host.restore(WrittenKeys.merged(parts))
                else:
                    host.start()
                return host.address
        except _ERRORS as error:
            return str(error)

    def before_exit(self) -> None:
        """Keep a server that is in use until all scripts have ended, if no final barrier has waited for that."""
        if (server := self._server) is None:
            return
        link = server.link
        with contextlib.suppress(*_ERRORS):
            server.address.result(_EXIT_WAIT_S)  # a thread that is within PyTorch would abort the exit
            if link.session.groups.place is ScriptPlace.CLOSING:
                return
            link.store.set(f"script/ended/{link.rank}", "1")
            if self._host is not None and self._host.was_written():
                link.store.gather("script/ended/", len(link.generation.ranks), _EXIT_WAIT_S)

    def address(self) -> StoreAddress | None:
        """Return where the server is now, or None in a process that must not reach it."""
        if self._server is not None and os.getpid() == self._pid:
            return self._server.address.result()
        if text := self._latest_address[:].rstrip(b"\0"):
            return StoreAddress(*json.loads(text))
        return None if _runs_beside_the_job() else launch_address()

    # ---- protection -----------------------------------------------------------------------------

    def end_protection(self, problem: Problem) -> None:
        """End it for good: at once in a live rank, and otherwise at its first commit point."""
        self._lasting_problem = problem
        if self._rank is None or os.getpid() != self._pid or self._rank.session.groups.warming_up:
            return
        session = self._rank.session
        if not session.checks.disabled:
            session.checks.disable(str(problem), session.machine.step_count)

    def at_commit_point(self) -> None:
        """End protection if the store has anything that a recovery could not rebuild."""
        self._is_in_setup = False
        if self._rank is None or self._rank.session.groups.warming_up:
            return
        if problem := self._lasting_problem or self._why_not_restorable(self._rank):
            self.end_protection(problem)

    def _why_not_restorable(self, rank: _Rank) -> Problem | None:
        if self._fork_has_written[0]:
            return _FORK_WRITES
        limit_bytes = min(MAX_RANK_BYTES, MAX_JOB_BYTES // rank.session.world_size)
        if self.written.size_bytes > limit_bytes:
            reason = f"the keys that this rank has written exceed {limit_bytes >> 10} KiB"
            return Problem(_NAME, reason, "Use collectives instead.")
        while self._filled_queues:
            call = StoreCall("queue_len", (self._filled_queues.pop(),), _CONNECT_TIMEOUT)
            with contextlib.suppress(*_ERRORS):
                if self._request_live(rank, call) == 0:
                    continue
            return _QUEUE
        return None

    # ---- requests -------------------------------------------------------------------------------

    def request(self, call: StoreCall, *, is_client: bool = False) -> Any:
        """Answer a call of the default store, or with `is_client` of a `TCPStore` that the script has made."""
        if os.getpid() != self._pid:
            return self._request_in_fork(call)
        if (rank := self._rank) is None:
            return self._request_early(call)
        key = rank.issuer.results.key(_recorded_name(call), 1) if rank.issuer.log.retains else None
        if rank.session.groups.warming_up:
            return self._request_in_warm_up(rank, call, key, is_client=is_client)
        try:
            answer = self._request_live(rank, call)
        except dist.DistError as error:
            _record(rank, key, {"error": type(error).__name__, "text": str(error)})
            raise
        _record(rank, key, answer)
        return answer

    def _request_in_fork(self, call: StoreCall) -> Any:
        if (address := self.address()) is None:
            return self._request_privately(call)
        if call.writes:
            self._fork_has_written[0] = 1
        return call.run_on(self._client(address, call))

    def _request_early(self, call: StoreCall) -> Any:
        """Answers are recorded from `init_process_group` on, where a replacement gets its rank's record."""
        if call.method not in _WITHOUT_ANSWER:
            guard.before_native_contact(_NAME)
            self.end_protection(_UNRECORDED)
        if (address := self.address()) is None:
            return self._request_privately(call)
        return self._run(address, call)

    def _request_in_warm_up(self, rank: _Rank, call: StoreCall, key: Key | None, *, is_client: bool) -> Any:
        if (recorded := rank.issuer.results.lookup(key)) is not None:
            answer = _decode(call, json.loads(bytes(recorded)))
            # The warm-up may go on to a step that has no recording.
            if call.method in _WITHOUT_ANSWER:
                call.run_on(self._private)
            elif call.method == "get":
                self._private.set(call.keys[0], answer)
            return answer
        # The checkpoints of releases up to 0.5 have no answers for clients, and have those of `multi_get` by key.
        if is_client and self._is_in_setup and not _runs_beside_the_job():
            return self._request_early(call)
        if call.method == "multi_get":
            return [self.request(StoreCall("get", (name,), call.timeout)) for name in call.keys]
        return self._request_privately(call)

    def _request_privately(self, call: StoreCall) -> Any:
        return None if call.method in ("wait", "barrier") else call.run_on(self._private)

    def _request_live(self, rank: _Rank, call: StoreCall) -> Any:
        server = self._begin_request(rank)
        try:
            return self._run(server.address.result(), call)
        except dist.DistNetworkError:
            self._clients.identity = None
            # If rank 0 has failed, the recovery restarts this rank. The script's error would be a second failure.
            log = rank.issuer.log
            with log.lock:
                if log.retains and log.lock.wait_for(lambda: server.link.is_closed, _FAILURE_NEWS_S):
                    self._await_replay(rank)
            raise

    def _begin_request(self, rank: _Rank) -> _GenerationServer:
        """Mark the step segment, so that a recovery restarts all ranks instead of replaying it."""
        issuer = rank.issuer
        with issuer.log.lock:
            server = self._await_replay(rank)
            issuer.log.problems.setdefault("store", USES_STORE)
            agreement = issuer.agreement
            if agreement is None or not agreement.has_replacements or server.link.generation.planned:
                return server
            if not (server.has_completed or any(others.count for others in agreement.expected.values())):
                return server
        # A completed collective tells the script that the lost rank has made its requests. But the replacement may
        # have yet to repeat them, and this one must not overtake those.
        server.link.fail(f"the script uses {_NAME} in a step that a replacement repeats")
        with issuer.log.lock:
            return self._await_replay(rank, after=server)

    def _await_replay(self, rank: _Rank, after: _GenerationServer | None = None) -> _GenerationServer:
        """Wait for the end of a recovery, which has deadlines of its own. Hold the log's lock."""
        groups = rank.session.groups
        while rank.issuer.dispatcher is None or self._server is None or self._server is after:
            if (groups.observing and groups.failed) or rank.session.released:
                raise dist.DistNetworkError(groups.failed or "the job has finished")
            rank.issuer.log.lock.wait(POLL_S)
        return self._server

    def _run(self, address: StoreAddress, call: StoreCall) -> Any:
        client = self._client(address, call)
        may_recover = launch.applies() if self._rank is None else self._rank.issuer.log.retains
        if not (call.writes and may_recover and self._lasting_problem is None):
            return call.run_on(client)
        if call.method == "queue_push":
            self._filled_queues.update(call.keys)
        return self.written.write(client, call)

    def _client(self, address: StoreAddress, call: StoreCall) -> dist.Store:
        """Return the calling thread's connection, since a request blocks the others on the same one."""
        own = self._clients
        identity = (os.getpid(), address, self._server and self._server.link.generation.number)
        if getattr(own, "identity", None) != identity:
            # A short timeout is meant for the request. PyTorch's own store has connected before it is set.
            timeout = max(call.timeout, _CONNECT_TIMEOUT)
            own.client = NativeStore(*address, timeout=timeout)
            own.identity = identity
        client: dist.Store = own.client
        client.set_timeout(call.timeout)
        return client


def _listen(session: Session) -> StoreHost:
    address = StoreAddress(session.link.welcome.advertise, launch_address().port)
    try:
        return StoreHost(address)
    except OSError as error:
        host = StoreHost(address._replace(port=0))
        session.log(f"{_NAME} listens on port {host.address.port} instead of MASTER_PORT: {error}")
        return host


def _recorded_name(call: StoreCall) -> str:
    """Checkpoints store answers under this name."""
    keys = [_DEFAULT_PREFIX.sub("", key) for key in call.keys]
    is_single = bool(call.arguments) and isinstance(call.arguments[0], str | bytes)
    return f"store.{call.method} {keys[0] if is_single else keys}"


def _record(rank: _Rank, key: Key | None, answer: object) -> None:
    if key is not None:
        data = json.dumps(answer, default=lambda value: value.decode("latin-1")).encode()
        if rank.issuer.results.reserve(key, len(data)):
            rank.issuer.results.record(key, data)


def _decode(call: StoreCall, answer: Any) -> Any:
    if isinstance(answer, dict):
        raise getattr(dist, answer["error"], dist.DistStoreError)(answer["text"])
    if call.method == "multi_get":
        return [value.encode("latin-1") for value in answer]
    return answer.encode("latin-1") if isinstance(answer, str) else answer


@functools.cache
def default_store() -> DefaultStore:
    """Return this worker's store. A fork server may import this module, so it is created on first use."""
    return DefaultStore()
