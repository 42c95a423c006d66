"""Lists and runs the tests of other projects, inside a rank. A source is the module that defines them."""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import os
import re
import sqlite3
import sys
import tempfile
import unittest
from collections.abc import Iterator
from typing import Any
from unittest import mock

from tests.suites.catalog import DISTRIBUTED_TEST, is_cpython


def load(source: str) -> dict[str, unittest.TestCase]:
    """Import a source, and return its tests by their full names."""
    if is_cpython(source):
        cases = {case.id().removeprefix(f"{source}."): case for case in _cpython_cases(source)}
    elif source == DISTRIBUTED_TEST:
        base = _import_distributed_test().DistributedTest._DistTestBase
        cases = {name: _DistributedCase(name) for name in dir(base) if name.startswith("test_")}
    else:
        main = importlib.import_module(source).main
        cases = {"main": unittest.FunctionTestCase(main, tearDown=_reset_accelerate)}
    return {f"{source}:{name}": case for name, case in cases.items()}


def surroundings(source: str) -> contextlib.AbstractContextManager[object]:
    """Return the context in which a source's tests run."""
    if source != "test.test_sqlite3":
        return contextlib.nullcontext()
    original = sqlite3.connect

    # Nearly all of these tests use a database in memory, which Keepstep leaves alone.
    def connect(database: Any, *args: Any, **kwargs: Any) -> Any:
        return original(tempfile.mktemp(dir=".") if database == ":memory:" else database, *args, **kwargs)

    return mock.patch.object(sqlite3, "connect", connect)


def _cpython_cases(source: str) -> Iterator[unittest.TestCase]:
    from test import support

    support.use_resources = []  # no tests that need the network, large files or much time
    support.verbose = 0
    # Up to Python 3.11, the tests of ctypes are a part of that package.
    parts = os.path.join(support.TEST_HOME_DIR, "ctypes_parts")
    if parts not in ctypes.__path__:
        ctypes.__path__.append(parts)
    module = importlib.import_module(source)
    if source != "test.test_ctypes" or not os.path.isdir(parts):
        return _flattened(unittest.TestLoader().loadTestsFromModule(module))
    files = sorted(name for name in os.listdir(f"{parts}/test") if name.startswith("test_"))
    names = [f"ctypes.test.{name.removesuffix('.py')}" for name in files]
    return _flattened(unittest.TestLoader().loadTestsFromNames(names))


def _flattened(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for member in suite:
        yield from _flattened(member) if isinstance(member, unittest.TestSuite) else [member]


def _import_distributed_test() -> Any:
    from torch.testing._internal import common_distributed

    # The tests of subgroups ask for eight ranks, but use only ranks 1 and 2.
    decorator = unittest.skipIf(int(os.environ["WORLD_SIZE"]) < 3, "it needs three ranks")
    with mock.patch.object(common_distributed, "skip_if_small_worldsize", decorator):
        return importlib.import_module(DISTRIBUTED_TEST)


def _reset_accelerate() -> None:
    from accelerate.state import AcceleratorState, GradientState

    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def _restore_variables(before: dict[str, str]) -> None:
    """PyTorch's tests expect a process each, and leave settings such as TORCH_DISTRIBUTED_DEBUG behind."""
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    os.environ.update(before.items() - os.environ.items())
    sys.modules["torch"].distributed.set_debug_level_from_env()


class _DistributedCase(unittest.TestCase):
    """Runs a test of PyTorch on the job's process group, and not in processes of its own."""

    def __init__(self, name: str) -> None:
        super().__init__("run_in_job")
        self._name = name

    def run_in_job(self) -> None:
        import torch
        from torch.testing._internal.common_distributed import TEST_SKIPS
        from torch.testing._internal.common_utils import TestCase

        self.addCleanup(_restore_variables, dict(os.environ))
        module = sys.modules[DISTRIBUTED_TEST]
        # The barrier counts in files, and an earlier test may have passed it on only some ranks.
        folder = os.path.abspath(self._name)
        os.environ["TEMP_DIR"] = folder
        for name in ("barrier", "test_dir"):
            os.makedirs(f"{folder}/{name}", exist_ok=True)
        module.Barrier.barrier_id = 0
        module.INIT_METHOD = f"file://{folder}/store"

        case = type("Case", (module.DistributedTest._DistTestBase, TestCase), {})(self._name)
        case.rank = int(os.environ["RANK"])
        case.world_size = os.environ["WORLD_SIZE"]
        case.file_name = f"{folder}/store"
        case.init_method = module.INIT_METHOD
        method = getattr(case, self._name)
        # These are skipped on gloo, although it has had the operation for years.
        is_supported = module.BACKEND == "gloo" and re.fullmatch(
            "test_all_to_all_single(?!.*cuda).*", self._name
        )
        if getattr(method, "__unittest_skip__", False) and not is_supported:
            self.skipTest(method.__unittest_skip_why__)
        torch.manual_seed(1234)
        try:
            method()
        except SystemExit as error:
            if error.code not in {skip.exit_code for skip in TEST_SKIPS.values()}:
                raise
            self.skipTest("it needs other devices or more ranks")
