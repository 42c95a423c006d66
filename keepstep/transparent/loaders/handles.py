"""What an iterator holds in place of queues, an event and processes. Each only refers to the pool."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from keepstep.transparent.loaders.pool import WorkerPool
from keepstep.transparent.loaders.worker import QUEUES, arguments_to_keep


class Handle:
    """A reference to a pool, and to one of its workers if `number` is not negative."""

    def __init__(self, pool: WorkerPool, number: int = -1) -> None:
        self.pool, self.number = pool, number


class QueueHandle(Handle):
    """The queue of one worker's requests, or that of all replies."""

    def put(self, message: object) -> None:
        self.pool.send(self.number, message)

    def get(self, timeout: float | None = None) -> tuple[Any, Any]:
        return self.pool.receive(timeout)

    def cancel_join_thread(self) -> None:
        """Do nothing: the real queues never wait for their thread."""

    def close(self) -> None:
        if self.pool.processes is not None and self.number in self.pool.processes.requests:
            self.pool.processes.requests[self.number].close()


class EventHandle(Handle):
    """The event that tells the workers to finish."""

    def set(self) -> None:
        self.pool.finish()

    def is_set(self) -> bool:
        return self.pool.finished


class ProcessHandle(Handle):
    """A worker process. It counts as exited while the pool is dormant."""

    launch: tuple[Callable[..., None], tuple[Any, ...]]

    def start(self) -> None:
        self.pool.start_worker(*vars(self).pop("launch"))

    @property
    def pid(self) -> int | None:
        return getattr(self._process(), "pid", None)

    @property
    def exitcode(self) -> int | None:
        return getattr(self._process(), "exitcode", 0)

    def is_alive(self) -> bool:
        return (process := self._process()) is not None and process.is_alive()

    def join(self, timeout: float | None = None) -> None:
        if (process := self._process()) is not None:
            process.join(timeout)

    def terminate(self) -> None:
        if (process := self._process()) is not None:
            process.terminate()

    def kill(self) -> None:
        if (process := self._process()) is not None:
            process.kill()

    def _process(self) -> Any:
        return None if self.pool.processes is None else self.pool.processes.workers.get(self.number)


class HandleContext:
    """The multiprocessing context that an iterator's constructor sees. Its first queue is that of the replies."""

    def __init__(self, pool: WorkerPool) -> None:
        self._pool = pool
        self._queues = 0

    def Queue(self) -> QueueHandle:  # noqa: N802
        self._queues += 1
        return QueueHandle(self._pool, self._queues - 2)

    def Event(self) -> EventHandle:  # noqa: N802
        return EventHandle(self._pool)

    def Process(self, target: Callable[..., None], args: tuple[Any, ...]) -> ProcessHandle:  # noqa: N802
        handle = ProcessHandle(self._pool, args[QUEUES.start].number)
        handle.launch = target, arguments_to_keep(target, args)
        return handle
