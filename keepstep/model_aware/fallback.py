"""The unprotected API, used if the installed PyTorch lacks a feature that protection requires.

Under `keepstep run` the ranks rendezvous through the job's store. A worker failure then ends the job, as it
would without Keepstep. This module uses only public PyTorch APIs.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sized
from typing import Any

import torch
import torch.distributed as dist

from keepstep.core.actions import Announce, Release
from keepstep.core.events import ModeChosen, SelfCheckFailed, WorkerIdle
from keepstep.core.state.launch import MODEL_AWARE
from keepstep.core.types import Generation
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_FENCED, EXIT_ORPHANED
from keepstep.model_aware import passthrough
from keepstep.model_aware.loaders.epoch_split import GlobalBatchSampler
from keepstep.wire.messages import Fenced
from keepstep.wire.shared_memory import Phase, WorkerSegment
from keepstep.wire.tls import TlsFiles
from keepstep.worker.groups.gloo import wait_until_idle
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.process import devices, mode
from keepstep.worker.process.agent_client import AgentClient, Identity
from keepstep.worker.process.exit_status import install_status_writer
from keepstep.worker.process.peer_client import PeerDirectory
from keepstep.worker.session.rank_environment import set_rank_environment

REASON = "a required PyTorch feature is missing"  # set by the caller that selects the fallback
CHECK = "torch"


class Run:
    """An unprotected run with the same interface as `keepstep.model_aware.api.Run`."""

    is_protected = False
    live = True

    def __init__(self) -> None:
        self._looped = False

    @property
    def rank(self) -> int:
        """The global rank of this process."""
        return dist.get_rank()

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return dist.get_world_size()

    @property
    def device(self) -> torch.device:
        """The device of this worker's slot."""
        if torch.cuda.is_available():
            return torch.device("cuda", int(os.environ.get("LOCAL_RANK", "0")))
        return torch.device("cpu")

    def protect(self, *, per_rank: dict[str, Any] | None = None, **objects: Any) -> None:
        """Do nothing: an unprotected run restores no state."""

    def on_promote(self, work: Callable[[int], None]) -> Callable[[int], None]:
        """Return `work` without registering it: an unprotected run promotes no workers."""
        return work

    def batch_sampler(
        self,
        dataset: Sized,
        global_batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
    ) -> GlobalBatchSampler:
        """Return a batch sampler whose global batches are the same at every world size."""
        return GlobalBatchSampler(
            dataset,
            global_batch_size,
            self.world_size,
            self.rank,
            shuffle=shuffle,
            seed=seed,
            drop_last=drop_last,
        )

    def steps(
        self, loader: Any = None, *, epochs: int | None = None, until: int | None = None
    ) -> Iterator[passthrough.PlainStep]:
        """Return an unprotected training loop."""
        if loader is None and until is None:
            raise UsageError("run.steps() requires a loader or until=<number of steps>.")
        if self._looped:
            raise UsageError(
                "run.steps() was called twice. A run has one loop: put all training phases in it."
            )
        self._looped = True
        if loader is not None and epochs is None and until is None:
            epochs = 1
        return iter(passthrough.PlainLoop(loader, epochs, until))

    def report(self, **values: Any) -> None:
        """Do nothing: only protected runs write reports."""

    def finish(self, work: Callable[[], None]) -> None:
        """Run `work` on rank 0."""
        if dist.get_rank() == 0:
            work()


_current: Run | None = None


def init(
    backend: str | None = None,
    *,
    symmetric: bool = False,
    on_rank_change: Callable[[int, int], None] | None = None,
) -> Run:
    """Initialize torch.distributed without protection. Raises UsageError on a second call."""
    global _current
    if _current is not None:
        raise UsageError("keepstep.init() was called twice in one process: call it once, at the start.")
    mode.choose_model_aware()
    backend = devices.resolve_backend(backend)
    devices.select_cuda_device(backend)
    if os.environ.get("KEEPSTEP_DISABLE") == "1" or "KEEPSTEP_SOCKET" not in os.environ:
        passthrough.start(backend, REASON)
    else:
        _Worker().start(backend)
    _current = Run()
    return _current


def _destroy_groups() -> None:
    """Destroy the process group once gloo's threads are idle.

    They must not be active during interpreter teardown, and a model may keep the group alive after it is
    destroyed.
    """
    wait_until_idle()
    if dist.is_initialized():
        dist.destroy_process_group()


class _Worker:
    """A minimal worker that waits for its rank from the agent and takes no part in recovery."""

    def __init__(self) -> None:
        self._identity = Identity.from_environment()
        tls = TlsFiles.from_environment()
        self._directory = PeerDirectory(self._identity, None if tls is None else tls.client())
        self._assigned = threading.Event()
        self._generation: Generation | None = None
        self._segment = WorkerSegment.open(self._identity.segment_path)
        self._link = AgentClient(self._identity, self._on_message, self._orphaned)

    def start(self, backend: str | None) -> None:
        """Report that this worker is unprotected, wait for a rank and create the default process group."""
        worker = self._identity.worker
        sys.stderr.write(f"keepstep: worker {worker} runs unprotected: {REASON}\n")
        sys.stderr.flush()
        install_status_writer(self._identity.segment_path)
        self._segment.enter(Phase.PARKED)
        self._link.start()
        self._link.send(ModeChosen(worker=worker, mode=MODEL_AWARE))
        self._link.send(SelfCheckFailed(worker=worker, check=CHECK, reason=REASON))
        self._link.send(WorkerIdle(worker=worker, readiness="warm", pid=os.getpid()))
        while not self._assigned.wait(1.0):  # the agent client exits the process if the agent is lost
            pass
        generation = self._generation
        assert generation is not None
        rank = generation.rank_of(worker)
        assert rank is not None
        self._segment.generation = generation.number
        self._segment.enter(Phase.SETUP)
        store = AgentStore(f"g{generation.number}/unprotected/")
        store.connect(self._directory.dial_store(generation))
        set_rank_environment(rank)
        dist.init_process_group(backend, store=store, rank=rank, world_size=self._link.welcome.world_size)
        atexit.register(_destroy_groups)

    def _on_message(self, message: Any) -> None:
        match message:
            case Announce(generation=generation):
                self._directory.note(message)
                if self._generation is None and self._identity.worker in generation.members:
                    if not generation.fresh:
                        self._exit_worker("an unprotected worker cannot take over a rank", EXIT_FENCED)
                    self._generation = generation
                    self._assigned.set()
            case Fenced(reason=reason):
                self._exit_worker(reason, EXIT_FENCED)
            case Release() if self._generation is None:
                self._exit_worker("the job has finished", 0)
            case _:
                pass

    def _orphaned(self, alone_s: float) -> None:
        self._exit_worker(f"no agent for {alone_s:.0f} s", EXIT_ORPHANED)

    def _exit_worker(self, reason: str, status: int) -> None:
        sys.stderr.write(f"keepstep: worker {self._identity.worker} exits: {reason}\n")
        sys.stderr.flush()
        self._segment.exit_status = status
        os._exit(status)
