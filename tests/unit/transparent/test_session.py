"""A worker does not exit while one of its threads is in native code."""

from __future__ import annotations

import hashlib
import threading

import pytest

from keepstep.transparent import session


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
