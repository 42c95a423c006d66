"""Configure and stop the worker processes of a DataLoader."""

from __future__ import annotations

import multiprocessing.connection
import multiprocessing.process
import threading
import time
from collections.abc import Sequence
from typing import Any

from keepstep.worker.process.descriptor_sharing import AbstractSharing
from keepstep.worker.process.semaphores import name_semaphores

_JOIN_S = 1.0
STOP_GRACE_S = 5.0  # as long as PyTorch waits before it terminates a worker


def configure_multiprocessing(sockets: str, page: str) -> None:
    """Set the socket directory and the semaphore prefix that multiprocessing uses here and in child
    processes.

    By default each process uses its own directory and random names, which leak when it is killed.
    """
    name_semaphores(page)
    settings = getattr(multiprocessing.process.current_process(), "_config", None)
    if settings is not None:
        settings.setdefault("tempdir", sockets)
        settings["keepstep_sharing"] = AbstractSharing()  # a spawned child gets a copy of the settings


def stop_workers(done: Any, index_queues: Sequence[Any], workers: Sequence[Any]) -> None:
    """Let the workers finish their current batch and exit, and kill those that take too long.

    A killed worker would leave the dataset's cross-process locks held, and its successor would block on them.
    Hugging Face datasets takes such a lock, tqdm's, for every batch.
    """
    deadline_s = time.monotonic() + STOP_GRACE_S
    setter = threading.Thread(target=done.set, daemon=True)
    setter.start()
    setter.join(STOP_GRACE_S)
    if not setter.is_alive():  # otherwise a dead worker holds the event's lock
        for queue in index_queues:
            queue.put(None)
        for worker in workers:
            worker.join(max(0.0, deadline_s - time.monotonic()))
    for worker in workers:
        worker.kill()
    for worker in workers:
        worker.join(timeout=_JOIN_S)
