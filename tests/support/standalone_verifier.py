"""Calls the standalone ledger verifier inside a test's process."""

import contextlib
import sqlite3
import types

import pytest

from keepstep.controller import verify_ledger


def read_standalone(path):
    """Return the rows and the head. The program leaves its connection to its exit, so it is closed here."""
    with contextlib.ExitStack() as opened, pytest.MonkeyPatch.context() as patch:

        def connect(*args, **options):
            return opened.enter_context(contextlib.closing(sqlite3.connect(*args, **options)))

        patch.setattr(verify_ledger, "sqlite3", types.SimpleNamespace(connect=connect))
        return verify_ledger.read(str(path))
