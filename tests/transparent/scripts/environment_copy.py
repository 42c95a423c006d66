"""Trains with a changed environment, and then puts back a copy of the original one."""

import os
from unittest import mock

import small


def identity():
    return [os.environ.get(name) for name in ("KEEPSTEP_WORKER", "RANK", "LOCAL_RANK")]


mock.patch.dict(os.environ).start()  # the library holds this copy, so a replacement keeps its own
with mock.patch.dict(os.environ, PHASE="training"):  # the snapshot holds this one
    small.main([])
    expected = identity()
assert identity() == expected
assert "PHASE" not in os.environ
mock.patch.stopall()
assert identity() == expected
