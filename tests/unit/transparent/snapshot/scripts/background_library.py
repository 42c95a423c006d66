"""Designs of threads that libraries use. Tests install this file as the package `background`."""

import asyncio
import collections
import multiprocessing
import queue
import random
import threading
import time


def start(target, *args):
    thread = threading.Thread(target=target, args=args, daemon=True)
    thread.start()
    return thread


class PerEpoch:
    def __init__(self, source, size=2, make_queue=queue.Queue):
        self.source = source
        self.size = size
        self.make_queue = make_queue

    def fill(self, ready):
        for batch in self.source:
            ready.put(batch)
        ready.put(None)

    def __iter__(self):
        ready = self.make_queue(self.size)
        start(self.fill, ready)
        while (batch := ready.get()) is not None:
            yield batch


class Subclass(threading.Thread):
    def __init__(self, source, size=2):
        super().__init__(daemon=True)
        self.source = source
        self.ready = queue.Queue(size)
        self.start()

    def run(self):
        for batch in self.source:
            self.ready.put(batch)

    def __next__(self):
        return self.ready.get()


class Slow:
    """Its queue is empty at each commit point, and it is no iterable."""

    def __init__(self):
        self.ready = queue.Queue()
        start(self.fill)

    def fill(self):
        while True:
            self.ready.put(1)
            time.sleep(600)

    def get(self):
        return self.ready.get()


class WithCondition:
    def __init__(self):
        self.ready = collections.deque()
        self.changed = threading.Condition()
        start(self.fill)

    def fill(self):
        for batch in range(100):
            with self.changed:
                self.changed.wait_for(lambda: len(self.ready) < 2)
                self.ready.append(batch)
                self.changed.notify_all()


class Polling:
    def __init__(self):
        self.ready = collections.deque()
        start(self.poll)

    def poll(self):
        for batch in range(100):
            self.ready.append(batch)
            time.sleep(600)

    def __next__(self):
        return self.ready.popleft()


class OneAhead:
    def __init__(self):
        self.source = iter(range(100))
        self.batch = None
        start(self.fetch)

    def fetch(self):
        time.sleep(600)
        self.batch = next(self.source)


class InEventLoop(Slow):
    def fill(self):
        asyncio.run(self.download())

    async def download(self):
        self.ready.put_nowait(1)
        await asyncio.sleep(600)


class InChild:
    def __init__(self):
        self.ready = multiprocessing.get_context("fork").Queue()
        multiprocessing.get_context("fork").Process(target=self.ready.put, args=(1,)).start()


class Logger:
    def __init__(self, size=0):
        self.tags = {"run": ["a"]}
        self.count = 0
        self.error = None
        self.records = queue.Queue(size)
        start(self.drain)

    def write(self, record):
        self.count += 1
        self.records.put(record)

    def drain(self):
        while True:
            try:
                self.send(self.records.get())
            except OSError as error:
                self.error = error
            self.records.task_done()

    def send(self, pause_s):
        time.sleep(pause_s)
        payload = {}
        payload["tags"] = self.tags
        with open("log", "a") as file:
            file.write(f"{payload}\n")


class Heartbeat:
    def __init__(self, status):
        self.status = status
        self.stopped = threading.Event()
        self.thread = start(self.beat)

    def beat(self):
        count = 0
        while not self.stopped.wait(600):
            count += 1
            print(count, self.status["step"])


def later(function, *args):
    def wait():
        time.sleep(600)
        function(*args)

    start(wait)


def decay(settings):
    settings["rate"] /= 2


def assign(settings, name):
    setattr(settings, name, 1)


def halve(weights):
    weights.mul_(0.5)


def draw():
    return random.random()


def in_event_loop(settings):
    async def poll():
        started.set()
        await asyncio.sleep(600)
        decay(settings)

    started = threading.Event()
    loop = asyncio.new_event_loop()
    start(loop.run_forever)
    asyncio.run_coroutine_threadsafe(poll(), loop)
    started.wait()


def fill_after(pause_s, ready):
    time.sleep(pause_s)
    ready.put("batch")
