"""Generates the cases, and the training script that runs them.

A case is a module with a setup, three hooks that each step calls, a hook for the loader's workers, and `close`.
It consists of activities. Each activity has one writer and a folder that is named after it. What an activity
reads goes into its own later rows and into the case's weights, but not into other activities, so a file that
differs names the writer at fault.
"""

from __future__ import annotations

import functools
import random
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

TRANSPARENT = "transparent"
MODEL_AWARE = "model-aware"
MODES = (TRANSPARENT, MODEL_AWARE)
EPOCHS = 2
STEPS = 48
STEP_HOOKS = ("early", "middle", "late")
UNORDERED = ".unordered"  # the suffix of files whose rows have no defined order
LARGE_ROWS = 150_000  # of "padding\n", which makes 1.2 MB

HELPERS = """\
import os
import subprocess
import threading
import zlib


def write(path, mode, text):
    with open(path, mode) as file:
        file.write(text)


def write_descriptor(path, mode, text):
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | (os.O_APPEND if mode == "a" else os.O_TRUNC), 0o644)
    os.write(descriptor, text.encode())
    os.close(descriptor)


def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments)
    thread.start()
    thread.join()


def shell(command):
    subprocess.run(["sh", "-c", command], check=True)


def write_queued(rows, path):
    while (text := rows.get()) is not None:
        write(path, "a", text)
        rows.task_done()


def checksum(path, start):
    if not os.path.exists(path):
        return start + 1
    with open(path, "rb") as file:
        return zlib.crc32(file.read(), start)
"""

CASE_HEAD = """\
import logging.handlers
import os
import queue
import sqlite3
import threading
import zlib

import torch

from helpers import checksum, in_thread, shell, write, write_descriptor, write_queued

rank = torch.distributed.get_rank()
seen = {}  # a checksum of all that each activity has read


def row(activity, step, label):
    return f"{label} of rank {rank} in step {step} after {seen[activity]}"

"""

TRAIN = """\
import time

import torch

{start}
rank = torch.distributed.get_rank()

import {modules}

CASES = [{modules}]


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return {samples}

    def __getitem__(self, index):
        for case in CASES:
            case.load(index)
        return torch.tensor(index / {samples})


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(len(CASES), dtype=torch.float64))

    def forward(self, batch):
        targets = torch.tensor([sum(case.seen.values()) % 9973 / 9973 for case in CASES])
        return (self.weight - targets - batch).square().sum()


def call(hook, step):
    for case in CASES:
        getattr(case, hook)(step)
    time.sleep(0.02)


data = Samples()
sampler = torch.utils.data.DistributedSampler(data)
loader = torch.utils.data.DataLoader(data, sampler=sampler{workers})
model = torch.nn.parallel.DistributedDataParallel(Model())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
{loop}
for case, weight in zip(CASES, model.module.weight.tolist()):
    case.close(weight)
"""
STARTS = {
    TRANSPARENT: 'torch.distributed.init_process_group("gloo")',
    MODEL_AWARE: 'import keepstep\n\nrun = keepstep.init(backend="gloo")',
}
# A model-aware replacement does not repeat the code after a committed update, so no hook runs there.
LOOPS = {
    TRANSPARENT: f"""\
step = 0
for epoch in range({EPOCHS}):
    sampler.set_epoch(epoch)
    for batch in loader:
        print(f"rank {{rank}} begins step {{step}}.", flush=True)
        call("early", step)
        model(batch).backward()
        call("middle", step)
        optimizer.step()
        optimizer.zero_grad()
        call("late", step)
        step += 1""",
    MODEL_AWARE: f"""\
run.protect(model=model, optimizer=optimizer, per_rank={{case.__name__: case.seen for case in CASES}})
for step in run.steps(loader, epochs={EPOCHS}):
    print(f"rank {{rank}} begins step {{step.number}}.", flush=True)
    with step.aside():
        call("early", step.number)
    with step as batch:
        call("middle", step.number)
        model(batch).backward()
        call("late", step.number)
        optimizer.step()
        optimizer.zero_grad()""",
}


@dataclass
class GeneratedCase:
    """The statements of a case's module, by the function that holds them."""

    seed: int
    writers: list[str] = field(default_factory=list)
    setup: list[str] = field(default_factory=list)
    hooks: dict[str, list[str]] = field(default_factory=lambda: {hook: [] for hook in STEP_HOOKS})
    load: list[str] = field(default_factory=list)
    close: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"case_{self.seed}"

    def source(self) -> str:
        functions = {f"{hook}(step)": body for hook, body in self.hooks.items()}
        functions["load(index)"] = self.load
        save = f'write(f"{self.name}/weights-{{rank}}.txt", "w", weight.hex())'
        functions["close(weight)"] = [*self.close, save]
        parts = [CASE_HEAD + "\n" + "\n".join(self.setup)]
        for signature, body in functions.items():
            parts.append(f"def {signature}:\n" + textwrap.indent("\n".join(body or ["pass"]), "    "))
        return "\n\n\n".join(parts) + "\n"


class Activity:
    """Adds one writer's statements to a case. Its methods return source text."""

    def __init__(self, case: GeneratedCase, writer: str) -> None:
        number = len(case.writers)
        case.writers.append(writer)
        self.case = case
        self.random = random.Random(f"{case.seed}/{number}/{writer}")
        self.variable = f"output_{number}"
        self.seen = f"seen[{number}]"
        self._number = number
        self._folder = f"{case.name}/{number}-{writer}"
        self._rows = 0
        case.setup += [f'\nos.makedirs("{self._folder}", exist_ok=True)', f"{self.seen} = 0"]

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def own(self, name: str, suffix: str = ".txt") -> str:
        """Return the path of a file that each rank has for itself."""
        return f'f"{self._folder}/{name}-{{rank}}{suffix}"'

    def shared(self, suffix: str = UNORDERED) -> str:
        """Return the path of the file to which both ranks append."""
        return f'"{self._folder}/both{suffix}"'

    def log(self) -> str:
        return self.shared() if self.chance(0.2) else self.own("log")

    def row(self, step: str = "step") -> str:
        self._rows += 1
        return f'row({self._number}, {step}, "row {self._rows}")'

    def line(self, step: str = "step") -> str:
        return self.row(step) + ' + "\\n"'

    def read(self, path: str) -> str:
        return f"{self.seen} = checksum({path}, {self.seen})"

    def in_steps(self, *statements: str, periods: Sequence[int] = (1, 1, 2, 3)) -> None:
        """Run the statements in a random hook, in every step or every few."""
        text = "\n".join(statements)
        period = self.random.choice(periods)
        if period > 1:
            text = when(f"step % {period} == {self.random.randrange(period)}", text)
        self.case.hooks[self.random.choice(STEP_HOOKS)].append(text)


SOMETIMES = (2, 3, 5, 7, 11)


def when(condition: str, text: str) -> str:
    return f"if {condition}:\n" + textwrap.indent(text, "    ")


def call(writer: str, function: str, *arguments: str) -> str:
    listed = ", ".join(arguments)
    return f"in_thread({function}, {listed})" if writer == "thread" else f"{function}({listed})"


def write(writer: str, path: str, mode: str, line: str, *, is_large: bool = False) -> str:
    if writer == "program":
        padding = f"; yes padding | head -n {LARGE_ROWS}" if is_large else ""
        redirection = ">>" if mode == "a" else ">"
        return f"""shell("(printf '%s'{padding}) {redirection} %s" % ({line}, {path}))"""
    text = f'{line} + "padding\\n" * {LARGE_ROWS}' if is_large else line
    return call(writer, "write_descriptor" if writer == "os.write" else "write", path, f'"{mode}"', text)


def rename(writer: str, source: str, target: str) -> str:
    if writer == "program":
        return f'shell("mv %s %s" % ({source}, {target}))'
    return call(writer, "os.replace", source, target)


def remove(writer: str, path: str) -> str:
    return f'shell("rm " + {path})' if writer == "program" else call(writer, "os.remove", path)


# ---- activities ----


def change_files(activity: Activity, writers: Sequence[str]) -> None:
    """Append to, overwrite, rename, remove and read three files, with writers that the step waits for."""
    choose = activity.random.choice
    paths = [activity.own(name) for name in ("first", "second", "third")]
    large = paths[0] if activity.chance(0.2) else None
    for path in paths:
        if path == large or activity.chance(0.4):
            line = activity.line("None")
            activity.case.setup.append(
                write(choose(writers), path, choose("wa"), line, is_large=path == large)
            )
    # The other files forget their past when they are overwritten, but the log shows every checksum.
    activity.in_steps(write(choose(writers), activity.log(), "a", activity.line()), periods=(1,))
    kinds = ("append", "overwrite", "publish", "rename", "remove", "rotate", "read")
    for kind in ("append", "read", *activity.random.choices(kinds, k=activity.random.randint(2, 5))):
        writer = choose(writers)
        path, other = activity.random.sample(paths, 2)
        exists = f"os.path.exists({path})"
        if kind == "append":
            activity.in_steps(write(writer, path, "a", activity.line()))
        elif kind == "read":
            activity.in_steps(activity.read(path), activity.read(other), periods=(1, *SOMETIMES))
        elif kind == "overwrite":
            overwrite = write(writer, path, "w", activity.line(), is_large=path == large)
            activity.in_steps(activity.read(path), overwrite, periods=SOMETIMES)
        elif kind == "publish":
            draft = f'{path} + ".tmp"'
            fill = write(writer, draft, "w", activity.line(), is_large=path == large)
            activity.in_steps(fill, rename(writer, draft, path), periods=SOMETIMES)
        elif kind == "rename":
            activity.in_steps(when(exists, rename(writer, path, other)), periods=SOMETIMES)
        elif kind == "rotate":
            activity.in_steps(when(exists, rename(writer, path, f'{path} + f".{{step}}"')), periods=(7, 11))
        else:
            activity.in_steps(when(exists, remove(writer, path)), periods=SOMETIMES)


def hold_file(activity: Activity) -> None:
    """Write to a file that stays open, and perhaps read it back."""
    file = activity.variable
    is_shared = activity.chance(0.2)
    path = activity.shared() if is_shared else activity.own("log")
    mode = "a" if is_shared else activity.random.choice("wa")
    # A full buffer may end in the middle of a row, which the other rank would then split.
    buffering = 1 if is_shared else activity.random.choice((1, -1))
    activity.case.setup.append(f'{file} = open({path}, "{mode}", buffering={buffering})')
    if activity.chance(0.5):
        activity.case.setup.append(f"{file}.write({activity.line('None')})")
    for _ in range(activity.random.randint(1, 2)):
        activity.in_steps(f"{file}.write({activity.line()})")
    if not is_shared and activity.chance(0.6):
        activity.in_steps(f"{file}.flush()", activity.read(path), periods=SOMETIMES)
    activity.case.close.append(f"{file}.close()")


def write_descriptors(activity: Activity) -> None:
    """Call `os.write` on a descriptor that stays open, or on new ones."""
    if activity.chance(0.5):
        change_files(activity, ["os.write"])
        return
    descriptor = activity.variable
    path = activity.own("log")
    flag = activity.random.choice(("O_APPEND", "O_TRUNC"))
    activity.case.setup.append(f"{descriptor} = os.open({path}, os.O_WRONLY | os.O_CREAT | os.{flag}, 0o644)")
    activity.in_steps(f"os.write({descriptor}, ({activity.line()}).encode())")
    activity.in_steps(activity.read(path), periods=SOMETIMES)
    activity.case.close.append(f"os.close({descriptor})")


def save_tensors(activity: Activity) -> None:
    """Overwrite a file with `torch.save`, and load it in other steps."""
    path = activity.own("good", ".pt")
    size = LARGE_ROWS if activity.chance(0.2) else 4
    activity.in_steps(f"torch.save(torch.full(({size},), {activity.seen} + step), {path})", periods=SOMETIMES)
    load = f"{activity.seen} = zlib.crc32(b'%d' % torch.load({path})[-1].item(), {activity.seen})"
    activity.in_steps(when(f"os.path.exists({path})", load), periods=SOMETIMES)


def feed_thread(activity: Activity) -> None:
    """Hand rows to a thread that lives as long as the script."""
    rows = activity.variable
    path = activity.log()
    activity.case.setup += [
        f"{rows} = queue.Queue()",
        f"{rows}_thread = threading.Thread(target=write_queued, args=({rows}, {path}), daemon=True)",
        f"{rows}_thread.start()",
    ]
    activity.in_steps(f"{rows}.put({activity.line()})")
    if path != activity.shared() and activity.chance(0.5):
        activity.in_steps(f"{rows}.join()", activity.read(path), periods=SOMETIMES)
    activity.case.close += [f"{rows}.put(None)", f"{rows}_thread.join()"]


def log_records(activity: Activity, *, is_queued: bool) -> None:
    """Log through a `QueueHandler` or a `MemoryHandler`."""
    logger = activity.variable
    path = activity.log()
    mode = "a" if path == activity.shared() else activity.random.choice("wa")
    target = f'logging.FileHandler({path}, "{mode}")'
    setup = activity.case.setup
    setup.append(f'{logger} = logging.getLogger(__name__ + ".{logger}")')
    if is_queued:
        setup += [
            f"{logger}_listener = logging.handlers.QueueListener(queue.Queue(), {target})",
            f"{logger}_listener.start()",
            f"{logger}.addHandler(logging.handlers.QueueHandler({logger}_listener.queue))",
        ]
        activity.case.close.append(f"{logger}_listener.stop()")
    else:
        capacity = activity.random.choice((3, 7, 20, 1000))
        setup.append(f"{logger}.addHandler(logging.handlers.MemoryHandler({capacity}, target={target}))")
        activity.case.close.append(f"{logger}.handlers[0].flush()")
    if activity.chance(0.5):
        setup.append(f"{logger}.warning({activity.row('None')})")
    activity.in_steps(f"{logger}.warning({activity.row()})")


def write_in_loader(activity: Activity) -> None:
    """Append a row for each sample, and perhaps keep a file for some samples."""
    path = activity.shared() if activity.chance(0.3) else activity.own("samples", UNORDERED)
    line = 'f"rank {rank} loads sample {index}\\n"'
    activity.case.load.append(write(activity.random.choice(("reopened", "os.write")), path, "a", line))
    if activity.chance(0.4):
        cached = activity.own("sample-{index}")
        draft = f'{cached} + ".tmp"'
        publish = write("reopened", draft, "w", line) + "\n" + rename("reopened", draft, cached)
        activity.case.load.append(when("index % 8 == 0", publish))


def change_database(activity: Activity) -> None:
    """Insert, update, delete and select the rank's rows in an SQLite database."""
    database = activity.variable
    is_shared = activity.chance(0.2)
    path = activity.shared(".db") if is_shared else activity.own("results", ".db")
    connect = f"{database} = sqlite3.connect({path}, timeout=60)"
    is_held = activity.chance(0.6)

    def in_steps(statement: str, periods: Sequence[int]) -> None:
        transaction = [statement, f"{database}.commit()"]
        statements = transaction if is_held else [connect, *transaction, f"{database}.close()"]
        activity.in_steps(*statements, periods=periods)

    execute = f"{database}.execute"
    activity.case.setup.append(connect)
    if not is_shared and activity.chance(0.3):
        activity.case.setup.append(f'{execute}("PRAGMA journal_mode=WAL")')
    activity.case.setup.append(f'{execute}("CREATE TABLE IF NOT EXISTS results (rank, step, text, visits)")')
    (activity.case.close if is_held else activity.case.setup).append(f"{database}.close()")
    in_steps(f'{execute}("INSERT INTO results VALUES (?, ?, ?, 0)", (rank, step, {activity.row()}))', (1, 2))
    select = f'{execute}("SELECT * FROM results WHERE rank = ? ORDER BY step", (rank,)).fetchall()'
    optional = (
        f'{execute}("UPDATE results SET visits = visits + 1 WHERE rank = ? AND step > ?", (rank, step - 9))',
        f'{execute}("DELETE FROM results WHERE rank = ? AND step = ?", (rank, step - 6))',
        f"{activity.seen} = zlib.crc32(repr({select}).encode(), {activity.seen})",
    )
    for statement in optional:
        if activity.chance(0.6):
            in_steps(statement, SOMETIMES)


WRITERS: dict[str, Callable[[Activity], None]] = {
    "held": hold_file,
    "reopened": functools.partial(change_files, writers=["reopened"]),
    "torch.save": save_tensors,
    "thread": functools.partial(change_files, writers=["thread"]),
    "queue-thread": feed_thread,
    "os.write": write_descriptors,
    "memory-handler": functools.partial(log_records, is_queued=False),
    "queue-handler": functools.partial(log_records, is_queued=True),
    "loader": write_in_loader,
    "program": functools.partial(change_files, writers=["program"]),
    "sqlite": change_database,
    "mixed": functools.partial(change_files, writers=["reopened", "thread", "os.write", "program"]),
}


def generate(seed: int, writers: Sequence[str] = tuple(WRITERS)) -> GeneratedCase:
    """Return the case of a seed, which has two to four different writers if there are so many."""
    choice = random.Random(seed)
    case = GeneratedCase(seed)
    for writer in choice.sample(writers, min(len(writers), choice.randint(2, 4))):
        WRITERS[writer](Activity(case, writer))
    return case


def write_script(folder: Path, cases: Sequence[GeneratedCase], mode: str) -> Path:
    """Write the cases and a script that runs them into a new folder, and return the script's path."""
    folder.mkdir(parents=True)
    (folder / "helpers.py").write_text(HELPERS)
    for case in cases:
        (folder / f"{case.name}.py").write_text(case.source())
    workers = ""
    if any(case.load for case in cases):
        count = random.Random(cases[0].seed).randint(1, 2)
        workers = f', num_workers={count}, multiprocessing_context="fork"'
    script = folder / "train.py"
    script.write_text(
        TRAIN.format(
            start=STARTS[mode],
            modules=", ".join(case.name for case in cases),
            samples=2 * STEPS // EPOCHS,
            workers=workers,
            loop=LOOPS[mode],
        )
    )
    return script
