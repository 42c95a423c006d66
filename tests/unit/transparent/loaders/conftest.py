"""The samples hold generators and iterators that only forked workers can inherit, and Python 3.14 does not fork."""

import multiprocessing

import pytest


@pytest.fixture(autouse=True)
def _forked_workers():
    default = multiprocessing.get_start_method(allow_none=True)
    multiprocessing.set_start_method("fork", force=True)
    yield
    multiprocessing.set_start_method(default, force=True)
