"""Loaders that prefetch in a thread and can save their position, some of them badly."""

import collections
import concurrent.futures
import dataclasses
import itertools
import queue
import random
import threading
import time


def fill(source, batches):
    for batch in source:
        batches.put(batch)
    batches.put(None)


def prefetch(source):
    batches = queue.Queue(3)
    threading.Thread(target=fill, args=(source, batches), daemon=True).start()
    return batches


class Counting:
    """Its own iterator. Its state is the live dict."""

    def __init__(self, make=int):
        self.make = make
        self.load_state_dict({"taken": 0})

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state
        self.batches = prefetch(map(self.make, itertools.count(state["taken"])))

    def __iter__(self):
        return self

    def __next__(self):
        self.state["taken"] += 1
        return self.batches.get()

    next_batch = __next__

    def progress(self):
        return self.state["taken"]


class Ahead(Counting):
    def state_dict(self):
        return {"taken": self.state["taken"] + 4}


class Forgetful(Counting):
    def state_dict(self):
        return {"taken": 0}


class Rewinding(Counting):
    def __iter__(self):
        self.load_state_dict({"taken": 0})
        return self


class Tallying(Counting):
    tokens = 0

    def __next__(self):
        self.tokens += 5
        return super().__next__()


class Buffered(Counting):
    def state_dict(self):
        return self.state | {"buffer": random.Random(self.state["taken"]).randbytes(5 << 20)}


class Lazy(Ahead):
    def load_state_dict(self, state):
        self.state = state
        self.batches = None

    def __next__(self):
        self.batches = self.batches or start(self)
        return super().__next__()


def start(loader):
    batches = queue.Queue(3)
    first = loader.state["taken"]

    def work():
        for number in itertools.count(first):
            batches.put(loader.make(number))

    threading.Thread(target=work, daemon=True).start()
    return batches


class Unseen:
    state_dict = load_state_dict = dict

    def __iter__(self):
        yield from iter(prefetch(range(99)).get, None)


class Acting(Counting):
    def __init__(self, action):
        self.action = action
        super().__init__()

    def state_dict(self):
        return self.state | {"result": self.action()}


class Doubling:
    """A stage around another loader."""

    def __init__(self, inner):
        self.inner = inner
        self.set_state(0)

    def get_state(self):
        return self._taken

    def set_state(self, taken):
        self._taken = taken
        self.inner.load_state_dict({"taken": taken})
        self._batches = prefetch(2 * batch for batch in self.inner)

    def __next__(self):
        self._taken += 1
        return self._batches.get()


class Epochs:
    """Loads its state at the next iteration. The state lacks the epoch, and counts what the thread has read."""

    def __init__(self):
        self.epoch = 0
        self._start = 0
        self._read = 0

    def state_dict(self):
        return self._read

    def load_state_dict(self, state):
        self._start = state

    def _rows(self, first):
        for self._read in range(first, 45):
            yield 100 * self.epoch + self._read
        self._read = 0

    def _begin(self):
        batches = queue.Queue(3)
        self._read = self._start
        threading.Thread(target=fill, args=(self._rows(self._start), batches), daemon=True).start()
        self._start = 0
        return batches

    def __iter__(self):
        yield from iter(self._begin().get, None)


class Sampled(Epochs):
    _epoch = 0

    def __init__(self, sampler):
        super().__init__()
        del self.epoch
        self.sampler = sampler

    def set_epoch(self, epoch):
        self._epoch = epoch

    def _rows(self, first):
        order = list(self.sampler)
        for self._read in range(first, len(order)):
            yield 100 * self._epoch + order[self._read]
        self._read = 0


class Reader:
    def __init__(self, loader):
        self.loader = loader
        self.batches = loader._begin()

    def __next__(self):
        if (batch := self.batches.get()) is None:
            raise StopIteration
        return batch


class WithReader(Epochs):
    def _rows(self, first):
        return range(100 * self.epoch + first, 100 * self.epoch + 45)

    def __iter__(self):
        return Reader(self)


def slowly(number):
    time.sleep(0.3 if number == 2 else 0)
    return number


class Pooled:
    def __init__(self, ahead):
        self.pool = concurrent.futures.ThreadPoolExecutor(2)
        self.ahead = ahead
        self.set_state(0)

    def get_state(self):
        assert self.ahead, "a loader that can be copied is not asked"
        return self.taken

    def set_state(self, taken):
        self.taken = taken
        self.futures = collections.deque()

    def __next__(self):
        while len(self.futures) <= self.ahead:
            self.futures.append(self.pool.submit(slowly, self.taken + len(self.futures)))
        self.taken += 1
        return self.futures.popleft().result()


@dataclasses.dataclass(slots=True)
class Slotted:
    value: int
