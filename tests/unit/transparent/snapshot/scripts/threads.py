"""Idle threads whose variables change with each task."""

# ruff: noqa: F821

import os
import queue
import random
import sys
import threading
import time

results, stop = queue.Queue(), threading.Event()


def count(tasks, total):
    numbers = iter(range(100))
    for task in iter(tasks.get, None):
        total += task * next(numbers)
        results.put(total)


class Sampler(threading.Thread):
    def run(self):
        generator = random.Random(1)
        while True:
            results.put((generator.random(), self.take()))

    def take(self):
        return queues[2].get(timeout=1000)


def is_idle(thread):
    frame = sys._current_frames()[thread.ident]
    return frame.f_code.co_name == "wait" and "gotit" in frame.f_locals


queues, log = [queue.Queue() for _ in range(3)], []
threads = [threading.Thread(target=count, args=(queues[n], n)) for n in range(2)]
threads += [Sampler(), threading.Thread(target=lambda: stop.wait())]
for thread in threads:
    thread.start()
for step in range(8):
    while not all(map(is_idle, threads)):
        time.sleep(0.001)
    if step < 5:
        commit()
    if step == 4 and os.path.exists(
        "0004.pages"
    ):  # the driver restores earlier ones in forks, without threads
        os.replace("0004.pages", "0000.pages")
        for number in (1, 2, 3):
            os.remove(f"000{number}.pages")
    for tasks in queues:
        tasks.put(step)
        log.append(results.get(timeout=60))
report(log)
