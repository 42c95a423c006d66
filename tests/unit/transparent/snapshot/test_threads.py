"""Which threads in the user's code keep a snapshot from being restored."""

import queue
import sys
import threading
from unittest import mock

import pytest

from keepstep.transparent.snapshot.interpreter.threads import HelperThreads


@pytest.mark.parametrize(("name", "is_problem"), [("prefetcher", True), ("keepstep-mirror", False)])
def test_only_the_scripts_own_busy_thread_is_a_problem(name, is_problem):
    entered = threading.Event()
    done = queue.SimpleQueue()

    def custom_operator():
        entered.set()
        done.get(timeout=60)

    thread = threading.Thread(target=custom_operator, name=name)
    thread.start()
    entered.wait(60)
    threads = HelperThreads(mock.MagicMock())
    only_this = {thread.ident: sys._current_frames()[thread.ident]}  # earlier tests may have left threads
    with mock.patch.object(sys, "_current_frames", return_value=only_this):
        threads.read()
    done.put(None)
    thread.join()
    assert bool(threads.problems(lambda address: True)) == is_problem
