"""Which values of a training loop are reported as unregistered state."""

from __future__ import annotations

import json
import random
import runpy
import textwrap
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from torch.utils.data import DataLoader

from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.state.variables import LOST_IN_RECOVERY, OTHER_VARIABLES, TRAINING_VARIABLES
from keepstep.model_aware.step import Step
from keepstep.model_aware.unregistered.watch import watch_unregistered

PRELUDE = """
import collections, copy, dataclasses, functools, io, itertools, random, time, unittest.mock, weakref
import numpy as np, torch
from tqdm import tqdm

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.drop, self.scale, self.aux = torch.nn.Dropout(), 1.0, None
    def forward(self, x):
        self.aux = x.sum()
        return super().forward(x) * self.scale

class Warmup(torch.nn.Module):
    calls = 0
    def forward(self, x):
        self.calls += 1
        return x * self.calls

class Meter:
    def __init__(self):
        self.reset()
    def reset(self):
        self.total = self.last = 0
    def update(self, value):
        self.last = value
        self.total += value

@dataclasses.dataclass(slots=True)
class Curriculum:
    level: int = 0
    def advance(self):
        self.level += 1
        return self.level

class Saved(Meter):
    def state_dict(self): return vars(self)
    def load_state_dict(self, state): vars(self).update(state)

class PartlySaved:
    def __init__(self): self.rng, self.seen, self.scale, self.rate = random.Random(), 0, 1.0, 1.0
    def state_dict(self): return {"seen": self.seen}
    def load_state_dict(self, state): self.advance(state["seen"] - self.seen)
    def advance(self, count):
        self.seen += count
        self.rate = 1 / self.seen

Sink = unittest.mock.Mock

class Lazy:
    def __getattr__(self, name): raise SystemExit(name)
    @property
    def __class__(self): raise SystemExit

position = 0
def next_position():
    global position
    position += 1
    return position

def counter():
    count = 0
    def advance():
        nonlocal count
        count += 1
        return count
    return advance

model = Net()
optimizer = torch.optim.AdamW(model.parameters())
protected.add(model=model, optimizer=optimizer)

def train(x=1.0):
    loss = model(torch.randn(2) * x).sum() + model.aux
    loss.backward()
    optimizer.step()
    return loss
"""

# A suspect is known to affect training (True), may do so, or only serves logging (False). The other two are variables
# that are restored, of which the first is known to affect training.
POSSIBLE, RESTORED, KEPT = "possible", TRAINING_VARIABLES, OTHER_VARIABLES
# Setup, loop body, and what is found.
CASES = {
    "prefetch": ("ahead = torch.randn(2)", "x, ahead = ahead, torch.randn(2); train(x)", {"ahead": True}),
    "queue": ("q = collections.deque([torch.ones(2)])", "q.append(torch.randn(2)); train(q.popleft())", {"q": True}),
    "in-place tensor": ("h = torch.ones(2)", "h.mul_(0.9); train(h)", {"h": True}),
    "array": ("a = np.ones(2)", "a[step.number % 2] += 1; train(a.sum())", {"a": True}),
    "iterator": ("it = itertools.cycle([1, 2])", "train(next(it))", {"it": True}),
    "restarted iterator": ("it = iter([1, 2])", "try: x = next(it)\nexcept StopIteration: it = iter([1, 2])", {"it": POSSIBLE}),
    "file": ("f = open(__file__)", "train(len(f.readline()))\nif step.index == 16: f.close()", {"f": True}),
    "generators": (
        "a, b, c, unused = torch.Generator(), np.random.default_rng(), random.Random(), random.Random()",
        "train(torch.rand(1, generator=a) + b.random() + c.random())",
        {"a": True, "b": True, "c": True},
    ),
    "learning rate": ("n = 0", "for g in optimizer.param_groups: g['lr'] = n / 10\ntrain(); n += 1", {"n": RESTORED}),
    "indexed result": ("n = 0", "n += 1; train(divmod(n, 2)[0])", {"n": RESTORED}),
    "condition": ("n = 0", "n = 1 - n\nif n: train()", {"n": RESTORED}),
    "rare change": ("w = 1", "if step.index == 11: w /= 2\ntrain(w)", {"w": RESTORED}),
    "first value": ("w = None", "loss = train(w or 1)\nif w is None: w = loss.item()", {"w": KEPT}),
    "object": ("c = Curriculum()", "train(c.advance())", {"c.level": True}),
    "module": ("m = torch.nn.Sequential(Warmup(), model); protected.add(m=m)", "train(m(torch.ones(2)))", {"m[0].calls": True}),
    "dict": ("d = {'n': 0}", "d['n'] += 1; train(d['n'])", {"d": True}),
    "global": ("", "train(next_position())", {"position": RESTORED}),
    "closure": ("tick = counter()", "train(tick())", {"count": RESTORED}),
    "averaged model": ("ema = torch.optim.swa_utils.AveragedModel(model)", "train(); ema.update_parameters(model)", {"ema": True}),
    "update through .data": ("ema = copy.deepcopy(model)", "train()\nfor p in ema.parameters(): p.data.mul_(0.9)", {"ema": POSSIBLE}),
    "copied model": ("old = copy.deepcopy(model)", "old.load_state_dict(model.state_dict()); train()", {}),
    "frozen model": ("teacher = Net()", "train(teacher(torch.randn(2)))", {}),
    "two of one class": ("a, b = Meter(), Meter()", "if step.micro: a.reset(); a.update(0)\nb.update(1)", {"b.total": False}),
    "returned with a time": (
        "mean = spent = 1\ndef timed(x): return train(x).item(), time.time()",
        "loss, dt = timed(mean); mean = (mean + loss) / 2; spent += dt",
        {"mean": RESTORED},
    ),
    "running loss": ("total = 0", "total += train().item(); print(total / 2)", {"total": False}),
    "history": ("seen = []", "seen.append(train().item())", {"seen": False}),
    "meters": (
        "losses, times = Meter(), Meter(); end = time.time()",
        "losses.update(train().item()); times.update(time.time() - end); end = time.time()",
        {"losses.total": False},
    ),
    "timers": (
        "t0 = time.time(); spent = speed = 0; all_dt = []; clock = time.perf_counter; last = clock()",
        "train(); t1 = time.time(); dt, t0 = t1 - t0, t1; spent += dt; all_dt.append(dt)\n"
        "speed = 0.9 * speed + 1 / dt\nif clock() - last > 0: last = clock(); model.state_dict()",
        {},
    ),
    "progress bar": ("bar = tqdm(); out = io.StringIO()", "bar.update(1); out.write('x')", {}),
    "assigned first": ("x = loss = 0", "x = torch.randn(2); loss = train(x); print(loss)", {}),
    "both branches": ("", "if step.micro: x = 1\nelse: x = 2\ntrain(x)", {}),
    "same condition": ("on = True", "if on: x = step.index\ntrain()\nif on: train(x)", {}),
    "reset per step": ("", "if step.micro == 0: total = 0\ntotal += train(); print(total)", {}),
    "reset object": ("m = Meter()", "m.reset(); m.update(step.index); train(m.total)", {}),
    "derived": ("", "model.scale = model.drop.p = 1 / (step.index + 1); train()", {}),
    "reseeded": ("g = torch.Generator()", "g.manual_seed(step.index); train(torch.rand(1, generator=g))", {}),
    "reseeded by a helper": (
        "g = torch.Generator()\ndef draw(gen, seed):\n    gen.manual_seed(seed)\n    return torch.rand(1, generator=gen)",
        "train(draw(g, step.index))",
        {},
    ),
    "default generators": ("g = torch.manual_seed(0)", "train(random.random() + np.random.rand())", {}),
    "scratch buffer": ("b = torch.ones(2); d = {}", "b.copy_(torch.rand(2)); d['x'] = train(b); print(d)", {}),
    "lazy constant": ("mask = None", "if mask is None: mask = torch.ones(2)\ntrain(mask)", {"mask": KEPT}),
    "views of weights": ("w = model.state_dict()", "train(); print(w)", {}),
    "registered": (
        "h = []; s = {'n': 0, 'h': h}; g = random.Random(); m = Saved(); protected.add_per_rank(s=s, g=g, m=m)",
        "s['n'] += 1; h.append(g.random()); m.update(1); train(s['n'] + m.total)",
        {},
    ),
    "hidden generators": (
        "a, b = np.random.default_rng().random, functools.partial(torch.rand, 1, generator=torch.Generator())\n"
        "def c(rng=random.Random()): return rng.random()",
        "train(a() + b() + c())",
        {"a.__self__": True, "b.keywords['generator']": True, "c.__defaults__[0]": True},
    ),
    "default generator's method": ("draw = random.random", "train(draw())", {}),
    "dict updated through .data": ("ema = {'w': torch.ones(2)}", "train()\nfor k in ema: ema[k].data.mul_(0.9)", {"ema": POSSIBLE}),
    "attribute of a library module": ("", "model.drop.p *= 0.9; train()", {"model.drop.p": POSSIBLE}),
    "incomplete state_dict": (
        "t = PartlySaved(); protected.add(t=t)",
        "train(t.rng.random() * t.scale * t.rate); t.advance(1); t.scale *= 0.9",
        {"t.rng": True, "t.scale": True},
    ),
    "rebound average": (
        "ema = {k: v.clone() for k, v in model.state_dict().items()}",
        "train(); ema = {k: 0.9 * ema[k] + 0.1 * v for k, v in model.state_dict().items()}",
        {"ema": POSSIBLE},
    ),
    "collected weights": ("kept = []", "train(); kept.append(model.weight.detach() + 0)", {"kept": POSSIBLE}),
    "running loss tensor": ("total = torch.zeros(1)", "total = total + train().detach(); print(total)", {"total": False}),
    "previous weights": ("old = torch.ones(2)", "train(); print(model.bias - old); old = model.bias.detach() + 0", {"old": False}),
    "other generators": (
        "a, b, c = np.random.PCG64(0), np.random.SeedSequence(0), torch.quasirandom.SobolEngine(1)\n"
        "unused = np.random.PCG64(0), np.random.SeedSequence(0), torch.quasirandom.SobolEngine(1)",
        "train(a.random_raw() % 2 + np.random.default_rng(b.spawn(1)[0]).random() + c.draw(1)[0])",
        {"a": True, "b": True, "c": True},
    ),
    "registered generator that spawns": (
        "g = np.random.default_rng(); protected.add_per_rank(g=g)",
        "train(g.spawn(1)[0].random())",
        {"g.bit_generator.seed_seq": True},
    ),
    "bits of a registered generator": (
        "bits = np.random.PCG64(); g = np.random.Generator(bits); protected.add_per_rank(g=g)", "train(g.random())", {},
    ),
    "repositioned engine": ("e = torch.quasirandom.SobolEngine(1)", "e.reset().fast_forward(step.index); train(e.draw(1)[0])", {}),
    "replay buffer": ("b = np.zeros((100_000, 4))", "b[step.index + 1] = 1; train(b[:20].sum())", {"b": True}),
    "huge replay buffer": ("b = np.zeros((10_000_000, 4))", "b[step.index + 1] = 1; train(b[:20].sum())", {"b": True}),
    "large constant array": ("b = np.zeros((10_000_000, 4))", "train(b[step.index].sum())", {}),
    "warm-up of a throughput estimate": (
        "n = mfu = 0; t0 = time.time()\ndef size():\n    count = sum(p.numel() for p in model.parameters())\n"
        "    count -= 1\n    return count\ndef estimate(dt): return size() / dt",
        "train(); dt, t0 = time.time() - t0, time.time()\nif n >= 5: mfu = 0.9 * mfu + estimate(dt)\nprint(mfu); n += 1",
        {"n": False},
    ),
    "argument of a pure helper": ("n = 0\ndef rate(i): return 1 / (i + 1)", "n += 1; train(rate(n))", {"n": RESTORED}),
    "condition of an in-place helper": (
        "n = 0\n@torch.no_grad()\ndef decay():\n    for p in model.parameters(): p *= 0.9\n    return 0",
        "train(); n = 1 - n\nif n: decay()",
        {"n": KEPT},
    ),
    "proxies": ("lazy = Lazy(); dead = weakref.proxy(Meter()); n = 0", "n += 1; train(n)", {"n": RESTORED}),
    "tensor of one element": ("b = 0.0", "b = 0.9 * b + train(b).detach()", {"b": RESTORED}),
    "variable that comes to hold an array": ("h = None", "train(1 if h is None else h); h = torch.rand(2)", {"h": True}),
    "tensor from the setup": ("n = torch.zeros(()); protected.add(n=n)", "n += 1; train(n)", {}),
    "length of the loop": ("n = 0", "train(); n += 1\nif n > 99: break", {"n": KEPT}),
    "best loss": (
        "best, bad, w = 9.0, 0, 1.0",
        "loss = train(w).item()\nif loss < best: best = loss; bad = 0; model.state_dict()\nelse: bad += 1\nif bad > 2: w /= 2",
        {"best": KEPT, "bad": KEPT, "w": RESTORED},
    ),
    "hand-written average": (
        "ema = copy.deepcopy(model).requires_grad_(False)",
        "train()\nfor e, p in zip(ema.parameters(), model.parameters()): e.lerp_(p.detach(), 0.1)",
        {"ema": True},
    ),
    # None of the following may fail a recovery.
    "reported running loss": ("total = 0; run = Sink()", "total += train().item(); run.report(mean=total)", {"total": False}),
    "running loss for a tracker": ("total = 0; sink = Sink()", "total += train().item(); sink.send(total)", {"total": KEPT}),
    "running loss on the device": ("total = 0; sink = Sink()", "total += train().detach(); sink.send(total)", {"total": POSSIBLE}),
    "loss and count in one tensor": ("sums = torch.zeros(2)", "sums[0] += train().item(); sums[1] += 1", {"sums": POSSIBLE}),
    "statistic that is named like an output": (
        "stats = {'loss': 0.0}; sink = Sink()",
        "out = {'loss': model(torch.ones(2)).sum()}; out['loss'].backward()\nstats['loss'] += 1; sink.send(stats)",
        {"stats": POSSIBLE},
    ),
    "meter beside one that trains": (
        "a, b = Meter(), Meter(); sink = Sink()",
        "a.update(1); b.update(train(a.total).item()); sink.send(b.total)",
        {"a.total": True, "b.total": POSSIBLE},
    ),
    "counter that schedules an evaluation": (
        "c = Curriculum(); val = itertools.cycle([torch.ones(2)])",
        "if c.advance() % 2: x = next(val); loss = model(x).sum(); print(loss)\nx = torch.ones(2); loss = model(x).sum(); loss.backward()",
        {"c.level": POSSIBLE, "val": POSSIBLE},
    ),
    "generator for samples": ("g = random.Random()", "train(); print(g.random())", {"g": POSSIBLE}),
    "timer that sets the rate": ("spent = 0; t = time.time()", "train(spent); spent += time.time() - t; t = time.time()", {}),
    "open shard": (
        "shard, rows = -1, None",
        "if shard != step.index // 2: shard = step.index // 2; rows = torch.ones(2) * shard\ntrain(rows)",
        {"shard": POSSIBLE, "rows": POSSIBLE},
    ),
    "growing table": (
        "size, table = 0, None",
        "if step.index >= size: size = step.index + 2; table = torch.ones(size)\ntrain(table[step.index])",
        {"size": POSSIBLE, "table": POSSIBLE},
    ),
    "memoized": (
        "known = {}\ndef mask(n):\n    if n in known: return known[n]\n    known[n] = torch.ones(2)\n    return known[n]",
        "train(mask(step.index))",
        {"known": POSSIBLE},
    ),
    "flag of a lazy setup": ("first = True; sink = Sink()", "if first: first = False; sink.open()\ntrain()", {}),
}  # fmt: skip


def run_script(folder: Path, text: str, loader: Any = None) -> tuple[dict[str, bool | str], Any]:
    messages: list[str] = []
    session: Any = SimpleNamespace(
        protected=Protected(), warming_up=False, generation_number=0, rank=0, messages=messages,
        log=messages.append, identity=SimpleNamespace(run_dir=folder),
    )  # fmt: skip
    (folder / "reports").mkdir()
    report = folder / "reports" / "unregistered-0.jsonl"
    report.touch()
    script = folder / "train.py"
    script.write_text(PRELUDE + text)
    loop: Any = None
    steps: Any = (Step(loop, number=i // 2, micro=i % 2, index=i, batch=None) for i in range(17))
    names = {
        "steps": watch_unregistered(steps, session, loader),
        "watch": lambda loader: watch_unregistered(steps, session, loader),
        "protected": session.protected,
        "session": session,
        "loader": loader,
    }
    runpy.run_path(str(script), names, "__main__")
    found: dict[str, bool | str] = {
        label: carrier
        for carrier, variables in session.protected.carried.items()
        for label in variables._places
    }
    for suspect in map(json.loads, report.read_text().splitlines()):
        found[suspect["name"]] = suspect["is_known"] or (suspect["affects_training"] and POSSIBLE)
    return found, session


@pytest.mark.slow
@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_suspects(case: str, in_function: bool, tmp_path: Path) -> None:
    setup, body, expected = CASES[case]
    text = f"{setup}\nfor step in steps:\n{textwrap.indent(body, '    ')}\n"
    if in_function:
        text = f"def main():\n{textwrap.indent(text, '    ')}main()\n"
    found, session = run_script(tmp_path, text)
    assert found == expected, session.messages
    warned = [effect for effect in expected.values() if effect not in (RESTORED, KEPT)]
    assert len(session.messages) == len(warned), session.messages
    reasons = session.protected.inexact.reasons(lasting=True)
    assert len(reasons) == sum(map(bool, warned))
    assert sum(reason.startswith(LOST_IN_RECOVERY) for reason in reasons) == warned.count(True)


def test_enumerate_index_is_found_through_a_wrapper(tmp_path: Path) -> None:
    found, session = run_script(tmp_path, "for i, step in enumerate(tqdm(steps)):\n    train(i + step.index)")
    assert found == {"i": True}
    assert "step.index" in session.messages[0]


class Collator:
    def __init__(self, rng: random.Random | None) -> None:
        self.rng = rng

    def __call__(self, rows: Any) -> float:
        self.rng = self.rng or make_rng()
        return self.rng.random()


def make_rng() -> random.Random:
    return random.Random(0)


@pytest.mark.parametrize(
    ("workers", "lazy", "reported"), [(0, False, False), (0, True, True), (2, False, True)]
)
def test_loader_generator_is_reported_unless_restored(
    workers: int, lazy: bool, reported: bool, tmp_path: Path
) -> None:
    rows: Any = [0]
    loader = DataLoader(rows, num_workers=workers, collate_fn=Collator(None if lazy else make_rng()))
    found, _ = run_script(tmp_path, "for step in steps:\n    train(loader.collate_fn([]))", loader)
    assert found == ({"loader.collate_fn.rng": True} if reported else {})


PIPELINE = """
class Data(torch.utils.data.Dataset):
    def __init__(self): self.n, self.level, self.shard, self.cache, self.spent, self.epoch = 0, 1, -1, {{}}, 0.0, 0
    def __len__(self): return 64
    def set_epoch(self, epoch): self.epoch = epoch
    def set_level(self, level): self.level = level
    def state_dict(self): return {{"n": self.n, "level": self.level}}
    def load_state_dict(self, state): self.n, self.level = state["n"], state["level"]
    def __getitem__(self, i):
{getitem}
calls = 0
def collate(rows):
    global calls
    calls += 1
    return torch.tensor(rows) * calls
class DataLoaderAdapter:  # stands in for the result of Accelerator.prepare
    __module__ = "accelerate"
    def __init__(self, loader): self.base_dataloader = loader
data = Data()
loader = given = torch.utils.data.DataLoader(torch.utils.data.Subset(data, range(64)))
{setup}
def fetching(steps):
    for i, step in enumerate(steps):
        if not loader.num_workers:
            loader.collate_fn([data[i]])
        data.set_epoch(i // 4)
        yield step
for step in fetching(watch(given)):
    train(); {body}
"""
COUNTER, CURRICULUM = "self.n += 1; return i * self.n", "return i % self.level"
RAISE, REGISTER = "data.set_level(step.index + 2)", "protected.add_per_rank(data=data)"
PREPARE, WORKERS = "given = DataLoaderAdapter(loader)", "loader.num_workers = 2"
N, LEVEL = "loader.dataset.dataset.n", "loader.dataset.dataset.level"

# The dataset's __getitem__, setup, loop body, and the expected suspects.
PIPELINE_CASES = {
    "counter": (COUNTER, "", "", {N: True}),
    "counter in workers": (COUNTER, WORKERS, "", {N: True}),
    "registered counter": (COUNTER, REGISTER, "", {}),
    "registered counter, prepared": (COUNTER, f"{REGISTER}; {PREPARE}", "", {N: True}),
    "statistic": ("self.n += 1; return i", "", "", {N: False}),
    "statistic in workers": ("self.n += 1; return i", WORKERS, "", {}),
    "statistic that the loop uses": ("self.n += 1; return i", "", "train(data.n)", {N: POSSIBLE}),
    "curriculum": (CURRICULUM, "", RAISE, {LEVEL: True}),
    "registered curriculum": (CURRICULUM, REGISTER, RAISE, {}),
    "registered curriculum, workers": (CURRICULUM, f"{REGISTER}; {WORKERS}", RAISE, {LEVEL: True}),
    "registered constant, prepared": (CURRICULUM, f"{REGISTER}; {PREPARE}", "", {}),
    "collator": ("return i", "loader.collate_fn = collate", "", {"calls": True}),
    "quasi-random engine": ("return self.e.draw(1)", "data.e = torch.quasirandom.SobolEngine(1)", "", {"loader.dataset.dataset.e": True}),
    "epoch": ("return i + self.epoch", "", "", {}),
    "cache": ("if i not in self.cache: self.cache[i] = i\nreturn self.cache[i]", "", "", {}),
    "open shard": ("if self.shard != i // 2: self.shard = i // 2; self.rows = np.ones(2) * i\nreturn self.rows[i % 2]", "", "", {}),
    "timer": ("t = time.time(); self.spent += time.time() - t; return i", "", "", {}),
}  # fmt: skip


@pytest.mark.parametrize("case", PIPELINE_CASES)
def test_pipeline_state(case: str, tmp_path: Path) -> None:
    getitem, setup, body, expected = PIPELINE_CASES[case]
    text = PIPELINE.format(getitem=textwrap.indent(getitem, " " * 8), setup=setup, body=body)
    found, session = run_script(tmp_path, text)
    assert found == expected, session.messages
    assert len(session.messages) == len(expected), session.messages


def test_late_change_is_found_after_a_recovery(tmp_path: Path) -> None:
    text = """
w = [1]
for step in steps:
    train(w[0])
    if step.index == 9: w[0], session.generation_number = 2, 1
    if step.index == 10: break
"""
    assert run_script(tmp_path, text)[0] == {"w": True}


def test_inspection_keeps_no_activation_alive(tmp_path: Path) -> None:
    text = """
def main():
    x = torch.ones(2)
    for step in steps:
        previous = weakref.ref(x)
        x = torch.ones(2)
        assert previous() is None
main()
"""
    assert run_script(tmp_path, text)[0] == {"x": POSSIBLE}


def test_failed_inspection_does_not_stop_the_loop(tmp_path: Path) -> None:
    text = "protected.whole_tensors = None\nfor step in steps: pass\nassert step.index == 16"
    [message] = run_script(tmp_path, text)[1].messages
    assert message.startswith("cannot check the loop")
