"""The log lines and the exit of a worker in transparent mode."""

from __future__ import annotations

import hashlib
import threading

import pytest

from keepstep.core.types import Generation
from keepstep.transparent import session
from tests.support.transparent_session import LoneSession


@pytest.mark.slow
def test_exit_waits_for_a_background_thread_in_native_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "EXIT_WAIT_S", 60.0)
    digests = []
    thread = threading.Thread(
        target=lambda: digests.append(hashlib.pbkdf2_hmac("sha256", b"a", b"b", 1_000_000)),
        name="keepstep-test",
    )
    thread.start()
    session.await_background_threads()
    assert digests


def test_log_lines_name_a_rank_only_once_the_worker_has_joined(tmp_path):
    worker = LoneSession(tmp_path)
    assert worker.describe() == "job job, worker 1"
    worker.announced = Generation(number=2, ranks=(1, 3))
    worker.join()
    assert worker.describe() == "job job, rank 0, worker 1, generation 2", "it has yet to learn the step"
