"""Ranks that share one process and have a real `TensorState`, for tests of transparent mode's tensors.

A rank's script is an object, and its heap is the tensors of its model and of its dict `held`. Transfers use
loopback TCP. The ranks compute equal gradients, so they need no collectives.
"""

from __future__ import annotations

import contextlib
import gc
import threading
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from keepstep.core.timeouts import RULES
from keepstep.core.types import Generation, Lineage, RecoveryPlan
from keepstep.core.worker.events import ReceiveState, ServeState
from keepstep.transparent import tensors
from keepstep.transparent.problems import Problem
from keepstep.transparent.tensors.optim import optimizers
from keepstep.transparent.tensors.storages.memory import Geometry
from keepstep.transparent.tensors.storages.pages import differences
from keepstep.worker.session.inexact import InexactReasons

SMALL, LARGE = 8, 1030  # widths of a model that is always copied, and of one that is served live


class Store(dict):
    """The part of `AgentStore` that `TensorState` uses."""

    reconnects = 0

    def set(self, key: str, value: bytes | str) -> None:
        self[key] = value.encode() if isinstance(value, str) else value

    set_once = set

    def delete_key(self, key: str) -> None:
        self.pop(key, None)

    def delete_gathered(self, prefix: str, count: int) -> None:
        for rank in range(count):
            self.delete_key(f"{prefix}{rank}")

    def get_within(self, key: str, timeout_s: float) -> bytes:
        return self[key]

    def check(self, keys: list[str]) -> bool:
        return all(key in self for key in keys)

    def add(self, key: str, amount: int) -> int:
        self[key] = self.get(key, 0) + amount
        return self[key]

    def gather(self, prefix: str, count: int, timeout_s: float) -> tuple[bytes, ...]:
        return tuple(self[f"{prefix}{rank}"] for rank in range(count))


def _session(rank: int, store: Store) -> Any:
    welcome = SimpleNamespace(
        advertise="127.0.0.1", state_transport="tcp", timeouts=dict.fromkeys(RULES, 30.0)
    )
    sent: list[Any] = []
    return SimpleNamespace(
        worker=rank,
        rank=rank,
        world_size=2,
        store=store,
        live=True,
        warming_up=False,
        released=False,
        generation_number=1,
        copying=threading.Event(),
        identity=SimpleNamespace(token="token", node=f"node{rank}"),
        link=SimpleNamespace(welcome=welcome, send=sent.append, sent=sent),
        groups=SimpleNamespace(warming_up=False, observing=False, collectives=0, faked_collectives=0),
        segment=SimpleNamespace(phase=None, enter=lambda phase: None),
        machine=SimpleNamespace(
            step_count=0, generation=Generation(number=1, ranks=(0, 1)), next_generation=None
        ),
        inexact=InexactReasons(),
    )


class Script:
    """A training script. Subclasses override `build`, `before` and `after`, the code around an update."""

    def __init__(self, rank: int, width: int, device: str) -> None:
        self.rank, self.width, self.device = rank, width, device
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(width, width), nn.Linear(width, 2)).to(device)
        self.held: dict[str, Tensor] = {}
        self.optimizers = self.build()

    def build(self) -> list[torch.optim.Optimizer]:
        return [torch.optim.AdamW(self.model.parameters(), lr=0.01)]

    def backward(self, step: int) -> None:
        batch = torch.linspace(-1, step + 1, self.width).to(self.device)
        self.model(batch).square().sum().backward()

    def before(self, step: int) -> None:
        self.backward(step)

    def after(self, step: int) -> None:
        self.model.zero_grad()

    def optimizer(self, step: int) -> torch.optim.Optimizer:
        return self.optimizers[step % len(self.optimizers)]

    def heap(self) -> dict[str, Tensor]:
        return dict(self.model.named_parameters()) | self.held

    def state(self) -> Any:
        return self.heap(), [optimizer.state_dict()["state"] for optimizer in self.optimizers]


@dataclass
class Snapshot:
    step: int
    heap: dict[str, tuple[Any, Geometry]]
    states: list[Any]  # the name of each optimizer's state
    queues: list[dict[str, deque]]  # each optimizer's attributes of that type
    pages: tuple[bytes, ...]
    problems: tuple[Problem, ...]


_started: list[tensors.TensorState] = []


def stop_ranks() -> None:
    """Free all ranks. Their tensors could otherwise be found as backups by a later job."""
    while _started:
        _started.pop().stop()
    gc.collect()


class Rank:
    """A script and its `TensorState`."""

    def __init__(self, script: Callable[[], Script], rank: int, store: Store) -> None:
        tensors.install()
        self._created = optimizers._Created()
        self.session = _session(rank, store)
        self.tensors = tensors.TensorState(self.session)
        _started.append(self.tensors)
        with self.running():
            self.script = script()
        self.snapshot: Snapshot

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Number optimizers as if this rank had the process to itself."""
        shared, optimizers._created = optimizers._created, self._created
        try:
            yield
        finally:
            optimizers._created = shared

    @property
    def step(self) -> int:
        return self.session.machine.step_count

    def capture(self) -> Snapshot:
        state, script = self.tensors, self.script
        with self.running():
            state.capture.before_capture(script.optimizer(self.step))
            heap = {
                name: (state.storages.describe(tensor.untyped_storage(), tensor), Geometry.of(tensor))
                for name, tensor in script.heap().items()
            }
            names = [state.storages.named().get(id(optimizer.state)) for optimizer in script.optimizers]
            queues = [
                {name: value.copy() for name, value in vars(optimizer).items() if isinstance(value, deque)}
                for optimizer in script.optimizers
            ]
            self.snapshot = Snapshot(self.step, heap, names, queues, *state.capture.after_capture())
        return self.snapshot

    def update(self) -> None:
        optimizer = self.script.optimizer(self.step)
        self.tensors.before_update(optimizer)
        optimizer.step()
        self.tensors.after_update(optimizer)
        self.session.machine.step_count += 1

    def segment(self) -> None:
        """Run the code between two commit points."""
        if self.step:
            self.script.after(self.step - 1)
        self.script.before(self.step)

    def restore(self, snapshot: Snapshot) -> None:
        state, script = self.tensors, self.script
        with self.running():
            state.restore.begin_restore(snapshot.pages, script.optimizer(snapshot.step), final=True)
            own = script.heap()
            script.held.clear()
            for name, (description, geometry) in snapshot.heap.items():
                existing = own[name].untyped_storage() if name in own else None
                storage = state.storages.materialize(description, existing)
                if isinstance(own.get(name), nn.Parameter):
                    assert storage is existing
                else:
                    script.held[name] = geometry.view(storage)
            for name, queues, optimizer in zip(
                snapshot.states, snapshot.queues, script.optimizers, strict=True
            ):
                vars(optimizer).update(queues)
                if name is not None:
                    optimizer.state = state.storages.resolve(name)
            for name, tensor in script.heap().items():
                assert state.storages.describe(tensor.untyped_storage(), tensor) == snapshot.heap[name][0]


class Job:
    """Two ranks. Rank 1 is the one that fails: `lost` keeps running, as the baseline of its replacement."""

    def __init__(self, script: type[Script], width: int = SMALL, device: str = "cpu") -> None:
        self._store = Store()
        self._make = lambda rank: Rank(lambda: script(rank, width, device), rank, self._store)
        self.survivor, self.lost = self.ranks = [self._make(0), self._make(1)]
        self._plan = RecoveryPlan(target=0, lineage=Lineage(), courses={}, reason="")

    def train(self, steps: int) -> None:
        """Run until right after update `steps` - 1."""
        while self.lost.step < steps:
            for rank in self.ranks:
                rank.segment()
                rank.capture()
            for rank in self.ranks:
                rank.update()

    def warm_up(self) -> Rank:
        """Return a replacement that has restored the lost rank's last snapshot."""
        replacement = self._make(1)
        replacement.session.warming_up = True
        replacement.segment()
        replacement.capture()
        replacement.restore(self.lost.snapshot)
        replacement.session.warming_up = False
        return replacement

    def offer(self, source: Rank | None = None) -> None:
        (source or self.survivor).tensors.serving.offer(ServeState(targets=(1,), recovery_plan=self._plan))

    def receive(self, replacement: Rank, source: int = 0, *others: int) -> Any:
        with replacement.running():
            result = replacement.tensors.restore.receive(
                ReceiveState(sources=(source, *others), recovery_plan=self._plan)
            )
        replacement.session.machine.step_count = self.lost.step
        return result

    def replace(self) -> Rank:
        """Let the ranks run on to their next commit point, and then restore a replacement from the survivor."""
        for rank in self.ranks:
            rank.segment()
        self.offer()
        replacement = self.warm_up()
        assert self.receive(replacement).bit_exact
        return replacement

    def verify(self, replacement: Rank) -> str | None:
        """Run the replacement's segment, and return the verdict at the next commit point."""
        replacement.segment()
        assert self.survivor.tensors.restore.verify_recovery() is None
        return replacement.tensors.restore.verify_recovery()

    def assert_continues(self, replacement: Rank) -> None:
        """Check that the replacement, after `replace`, does what the lost rank would have done."""
        assert self.verify(replacement) is None
        for _ in range(2):
            for rank in (self.lost, replacement):
                rank.capture()
            assert not differences(self.lost.snapshot.pages, replacement.snapshot.pages)
            for rank in (self.lost, replacement):
                rank.update()
                rank.segment()
        torch.testing.assert_close(replacement.script.state(), self.lost.script.state(), rtol=0, atol=0)
        assert not replacement.session.link.sent


def assert_recovers(script: type[Script], width: int, device: str = "cpu", steps: int = 3) -> Job:
    job = Job(script, width, device)
    job.train(steps)
    assert not job.lost.snapshot.problems
    job.assert_continues(job.replace())
    return job
