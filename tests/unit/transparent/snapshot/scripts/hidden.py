"""State that no variable or ordinary attribute leads to, and that changes after the first commit point."""
# ruff: noqa: B039, F821  (the driver provides `commit` and `report`)

import contextvars
import enum
import functools
import logging
import mmap
import multiprocessing
import threading
from pathlib import Path

settings = contextvars.ContextVar("settings", default={"weight": 1.0})
mode = contextvars.ContextVar("mode")
logger = logging.getLogger("train")


class Phase(enum.Enum):
    TRAIN, TEST = [1], [2]

    def __init__(self, value):
        self.visits = 0


class Schedule:
    @staticmethod
    def count(calls=[]):  # noqa: B006
        calls.append(0)
        return len(calls)

    @classmethod
    @functools.cache
    def history(cls):
        return []

    @property
    def reads(self, total=[0]):  # noqa: B006
        total[0] += 1
        return total[0]


class Spikes(logging.Handler):
    def __init__(self):
        super().__init__()
        self.count = 0

    def emit(self, record):
        self.count += 1


class Download(threading.Thread):
    __slots__ = ("size",)

    def run(self):
        self.size = 1


def shard(number):
    Path(f"shard{number}").write_bytes(bytes(range(number, number + 9)))
    with open(f"shard{number}", "rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


spikes, download, first, current = Spikes(), Download(), shard(9), shard(0)
download.run()
logger.addHandler(spikes)
stopping = multiprocessing.Event()
token, outcome = mode.set("warm-up"), []
weights = dict.fromkeys("abcde", 0)
tasks = frozenset(set(range(0, 800, 8)) - set(range(0, 760, 8)))
for step, (name, weight) in enumerate(weights.items()):
    commit()
    outcome.append((name, weight, dict(settings.get()), mode.get(None), getattr(logger, "steps", None)))
    outcome.append(
        (Phase.TRAIN.visits, Phase.TEST.value[:], Schedule.count(), Schedule.history()[:], Schedule().reads)
    )
    outcome.append((spikes.count, download.size, first.read(1), current.read(1), list(tasks)))
    outcome.append(stopping.is_set())
    (stopping.clear if step % 3 else stopping.set)()
    settings.get()["weight"] /= 2
    if step == 0:
        mode.reset(token)  # it then has no value, unlike in a replacement
    elif step == 1:
        mode.set("outer")
        token = mode.set("inner")
    elif step == 3:
        mode.reset(token)
    logger.steps = step
    logger.warning("spike")
    if step == 2:
        del logger.steps
    Phase.TRAIN.visits += 1
    Phase.TEST.value.append(step)
    Schedule.history().append(step)
    download.size += 1
    weights["e"] += 1
    if step % 2:
        current = shard(step)
report(outcome)
