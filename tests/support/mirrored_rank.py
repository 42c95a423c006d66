"""A training loop in one process that drives a real mirror, and rebuilds from it after every event."""

import contextlib
import copy

import torch
from torch import nn

from keepstep.core.types import Attempt, Lineage
from keepstep.worker.mirror.mirror import ShardMirror
from keepstep.worker.mirror.rebuild import reachable, rebuild
from keepstep.worker.mirror.shard.shard import Codec, Shard, local
from keepstep.worker.tensors.serialization import from_bytes, to_bytes

CODEC = Codec(to_bytes, from_bytes)


class Net(nn.Module):
    """An embedding that dominates, a frozen layer, and a layer that is used only in some later steps."""

    def __init__(self, width=16):
        super().__init__()
        self.embedding = nn.Embedding(301, width)
        self.frozen = nn.Linear(width, width).requires_grad_(False)
        self.rare = nn.Linear(width, width)
        self.head = nn.Linear(width, 7)

    def forward(self, step):
        generator = torch.Generator().manual_seed(step)
        tokens = torch.randint(301, (200,), generator=generator).to(self.head.weight.device)
        hidden = self.frozen(self.embedding(tokens))
        if step >= 4 and step % 3:
            hidden = self.rare(hidden)
        return self.head(hidden.tanh()).float().square().sum()


class WideNet(nn.Module):
    """Has groups of over 1 MiB, a tensor that is not contiguous, and tensors of odd sizes."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(1201, 1201)
        self.transposed = nn.Parameter(torch.randn(201, 1201).t())

    def forward(self, step):
        inputs = torch.full((1201,), 1 / (step + 1), device=self.transposed.device)
        return (self.first(inputs) @ self.transposed).square().sum()


class Optimistic(torch.optim.Optimizer):
    """Keeps the previous gradient without copying it."""

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if (gradient := parameter.grad) is not None:
                state = self.state[parameter]
                state["momentum"] = state.get("momentum", 0) / 2 + 2 * gradient - state.get("previous", 0)
                state["previous"] = gradient
                parameter.sub_(state["momentum"], alpha=1e-4)


def adamw(model):
    return [torch.optim.AdamW(model.parameters(), lr=0.01)]


def state_of(shard):
    """Return a comparable copy of everything that a mirror must reproduce."""

    def exact(value):
        if isinstance(value, list):
            return list(map(exact, value))
        if not isinstance(value, torch.Tensor):
            return copy.deepcopy(value)
        part = local(value).as_subclass(torch.Tensor)
        return type(value).__name__, getattr(value, "placements", None), value.shape, to_bytes(part)

    found = {name: exact(tensor) for name, tensor in shard.tensors.items()}
    for owner, optimizer in shard.optimizers.items():
        for parameter, state in optimizer.state.items():
            found |= {(owner, shard.names[id(parameter)], key): exact(one) for key, one in state.items()}
    return found


class Rank:
    """Calls the mirror as model-aware mode does, or with `resumes_script=True` as transparent mode does.

    Attributes:
        history: The state after each step.
        promised: The steps that the mirror reached before their update ran.
    """

    def __init__(self, nodes, optimizers=adamw, model=Net, *, rank=0, generation=0, **options):
        self.nodes, self.rank, self.generation, self.options = nodes, rank, generation, options
        self.factories = optimizers, model
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(generation)
            self.model = model()
        self.optimizers = optimizers(self.model)
        self.client = nodes.client(worker=generation)
        self.reports, self.history, self.promised, self.collectives = [], {}, [], 0
        self.lineage = Lineage()
        self.check_rebuilds = True
        self.most_replayed = 0
        self._early = {}
        self._logged = False
        self.mirror = ShardMirror(
            self.client,
            self.shard,
            CODEC,
            collectives=lambda: self.collectives,
            on_change=self.reports.append,
            **{"timeout_s": 60.0, **options},
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.mirror.close()

    def shard(self):
        optimizers = {f"optimizer{number}": one for number, one in enumerate(self.optimizers)}
        return Shard(optimizers, dict(self.model.named_parameters()))

    def start(self, node="a"):
        self.mirror.assign(node, self.rank, self.generation)
        self.history[self.lineage.step] = state_of(self.shard())
        self.mirror.begin_step(self.lineage, b"%d" % self.lineage.step)
        return self

    @property
    def next_lineage(self):
        return self.lineage.extend(Attempt(generation=self.generation, step=self.lineage.step))

    def backward(self):
        self.model(self.lineage.step).backward()

    def update(self):
        for optimizer in self.optimizers:
            optimizer.step()

    def train(self, steps, *, backward=None, update=None):
        """Run steps. `backward(rank)` and `update(rank)` replace the default parts of each."""
        for _ in range(steps):
            self._logged = False
            (backward or Rank.backward)(self)
            with contextlib.ExitStack() as hooks:
                for optimizer in self.optimizers:
                    hooks.enter_context(optimizer.register_step_pre_hook(self._before_update))
                (update or Rank.update)(self)
            if not self._logged:
                self._before_update(None)
            self.model.zero_grad()
            self.lineage = self.next_lineage
            self.history[self.lineage.step] = state_of(self.shard())
            self.mirror.begin_step(self.lineage, b"%d" % self.lineage.step)
            if self.check_rebuilds:
                self._check_step()
        return self

    def train_and_resume(self, steps, **parts):
        """Like `train`, but check each step as transparent mode recovers: the rebuild stops before the update."""
        self.check_rebuilds = False
        for _ in range(steps):
            assert self.train(1, **parts).mirror.flush(), self.mirror.coverage
            other = self.successor()
            rebuilt = other.restore(self.lineage, before_update=True)
            assert state_of(other.shard()) == self._state_at_barrier
            assert not rebuilt.verify(self.shard())
            assert rebuilt.verify(other.shard())  # so the mirror has the checksums of the result
            self.most_replayed = max(self.most_replayed, rebuilt.updates)
        return self

    def successor(self):
        return Rank(
            self.nodes, *self.factories, rank=self.rank, generation=self.generation + 1, **self.options
        )

    def restore(self, lineage, **options):
        """Rebuild this rank from its mirror."""
        with self.reader() as reader:
            rebuilt = rebuild(reader, lineage, self.shard(), CODEC, **options)
        self.lineage = lineage
        return rebuilt

    def reader(self):
        [reader] = self.client.lookup(self.rank, None)
        return contextlib.closing(reader)

    def rebuilt_states(self):
        """Return the state that a new worker gets for each step that the mirror reaches."""
        found = {}
        with self.reader() as reader:
            for lineage in reachable(reader):
                other = self.successor()
                inexact = rebuild(reader, lineage, other.shard(), CODEC).inexact
                assert bool(inexact) == (lineage.step == 1 and self.lineage.step == 0)  # before any trial
                found[lineage.step] = state_of(other.shard())
        return found

    def _before_update(self, optimizer, *_):
        if self._logged:
            self.mirror.before_optimizer(optimizer)
            return
        self._logged = True
        self._state_at_barrier = state_of(self.shard())
        self.covered = self.mirror.log_update(self.next_lineage, optimizer)
        if self.next_lineage in self.mirror.reachable:
            self.promised.append(self.lineage.step + 1)
        if self.check_rebuilds:
            assert self.covered, self.mirror.coverage
            self._early = self.rebuilt_states()

    def _check_step(self):
        step = self.lineage.step
        assert self.mirror.flush(), self.mirror.coverage
        late = self.rebuilt_states()
        assert late.keys() == ({step} if self.options.get("resumes_script") else {step - 1, step})
        if self.mirror.inexact_reason:
            self._early.pop(step)
        for number, state in (*self._early.items(), *late.items()):
            assert state == self.history[number], f"step {number}, as seen in step {step - 1}"
