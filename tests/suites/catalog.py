"""The suites, the tests that are left out, and the accepted differences from torchrun.

A test's name is `SOURCE:CASE`, where the source is a module. Patterns are searched for in that name.
"""

from __future__ import annotations

import enum
import importlib.util
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from tests.support.lanes import ROOT

DISTRIBUTED_TEST = "torch.testing._internal.distributed.distributed_test"
# Filled by .ci/cpython-tests. Without it, the interpreter's own `test` package is used.
CPYTHON_TESTS = ROOT / f"build/cpython-tests/python3.{sys.version_info.minor}/site-packages"


class Place(enum.StrEnum):
    """Where a job runs the tests."""

    TORCHRUN = "torchrun"
    SETUP = "setup"
    STEPS = "steps"
    REPLACED = "replaced"
    SPARE = "spare"  # an idle one, in its sandbox


IN_RANK = (Place.SETUP, Place.STEPS, Place.REPLACED)
IN_SPARE = (Place.SPARE,)


@dataclass(frozen=True)
class AcceptedDifference:
    """Tests that pass under torchrun, and may fail in `places`.

    Attributes:
        is_run: False if they would hang or disturb later tests, or fail only on some machines.
    """

    tests: str
    places: tuple[Place, ...]
    reason: str
    is_run: bool = True

    def covers(self, place: Place, name: str) -> bool:
        return place in self.places and bool(re.search(self.tests, name))


# The manual must have each one that a training script could meet.
ACCEPTED = (
    AcceptedDifference("test_ddp_logging_data_cpu", IN_RANK, "C++ code sees the backend's name as keepstep"),
    AcceptedDifference(
        "test_barrier_timeout|barrier_allreduce_hang", IN_RANK, "a timeout's message is not the backend's"
    ),
    AcceptedDifference(
        "test_all_to_all_single_equal_split_full_group_cuda",
        IN_RANK,
        "a thread launches a new NCCL group's first collective, where the profiler does not see it",
        is_run=False,
    ),
    AcceptedDifference(
        "test_sqlite3:.*test_database_keyword", IN_RANK + IN_SPARE, "a connection to a file is of a subclass"
    ),
    AcceptedDifference(
        r"test_importlib:(source\.test_file_loader|test_abc\.\w+Bytecode)",
        (Place.REPLACED, *IN_SPARE),
        "a warm-up writes no bytecode, so the tests of that skip themselves",
    ),
    AcceptedDifference(
        "test_socket:(CreateServerFunctional|.*testSourceAddress)",
        IN_SPARE,
        "a spare waits for its rank before it binds a fixed port",
        is_run=False,
    ),
    AcceptedDifference(
        "test_os:EnvironTests.test___repr__",
        IN_SPARE,
        "a library's listing of the environment lacks LOCAL_RANK",
    ),
    AcceptedDifference(
        "test_tempfile:Test(Mk[ds]temp|NamedTemporaryFile|TemporaryDirectory)",
        IN_SPARE,
        "temporary files are in a subdirectory that outlives the sandbox",
    ),
    AcceptedDifference(
        "test_sqlite3:.*(TraceCallbackTests.test_trace_(callback_content|expanded_sql)|IsolationLevel)",
        IN_SPARE,
        "an INSERT replaces the row that the rank has already written",
    ),
    AcceptedDifference(
        "test_copyfile_nonexistent_dir|TestScandir.test_(resource_warning|bytes_like)"
        "|test_posix:.*test_(stat|stat_dir_fd|listdir_bytes_like)$",
        IN_SPARE,
        "misuse, such as a bytearray path or a slash after a file's name, gets no warning or another error",
    ),
    AcceptedDifference(
        "test_os:(TestDirEntry|TestScandir)|test_copytree_(arg_types_of_ignore|named_pipe)|test_factory_database_arg",
        IN_SPARE,
        "what the warm-up has written is elsewhere, and a listing of it only imitates os.DirEntry",
    ),
    AcceptedDifference(
        "test_fileio:C|TestUnixDomain",
        IN_SPARE,
        "_io.FileIO and most Unix sockets use the real files",
        is_run=False,
    ),
)

# These never run, not even under torchrun.
LEFT_OUT = (
    # They use the machine's clock, log, resolver or other addresses, or sockets that no namespace confines.
    "settime|test_builtin_handlers|SysLog|SMTP|NetworkedTests",
    r"test_socket:(?!Basic(TCP|UDP|SocketPair)Test|Sendmsg(TCP|UDP|UnixStream)Test|TestUnixDomain"
    r"|TestLinuxAbstract|ContextManagers|NetworkConnectionAttributes|CreateServerFunctional|SendRecvFds)",
    r"test_ssl:(?!SSLObjectTests|ThreadedTests.test_(echo|recv_send|starttls|sendfile))",
    # They need the whole process: its terminal, its signals, or descriptors that other threads could take.
    "PtyTests|SignalsTest|closerange|test_no_leaking|fd_limit",
    # Under torchrun on the stub, they crash, hang or compile for a long time before they fail.
    "ddp_profiling_torch_profiler|nccl_torch_profiler|nccl_high_priority_stream|ddp_compile_static_graph",
    # They are slow, and use only a new interpreter or a pool of processes, in which nothing is patched.
    "test_concurrent_futures:(?!ThreadPool|FutureTests|ProcessPoolSpawnExecutorTest.test_(submit|map)$)",
    "ProcessTestCaseNoPoll|test_io:Py|daemon_threads_shutdown",
)
# PyTorch's tests after which the process group cannot be used.
BREAKS_GROUP = "timeout|monitored|model_diff|verify_model|has_finalized"


def source_of(name: str) -> str:
    return name.partition(":")[0]


def is_cpython(source: str) -> bool:
    """Return whether a source is CPython's. Its tests run in one process, and all others on every rank."""
    return source.startswith("test.")


def runs_in(place: Place, name: str) -> bool:
    return all(entry.is_run for entry in ACCEPTED if entry.covers(place, name))


@dataclass(frozen=True)
class Suite:
    """Sources that share their jobs.

    Attributes:
        minimums: The sources, in order. Each has the number of tests that must pass under torchrun, which is about
            nine tenths of those that do.
        preload: Modules that the prefork server imports.
        only: The pattern of its tests.
    """

    minimums: Mapping[str, int]
    places: tuple[Place, ...] = IN_RANK
    backend: str = "gloo"
    ranks: int = 2
    preload: tuple[str, ...] = ()
    only: str = ""

    def includes(self, name: str) -> bool:
        return bool(re.search(self.only, name)) and not re.search("|".join(LEFT_OUT), name)

    def why_unavailable(self) -> str | None:
        if not any(map(is_cpython, self.minimums)) or CPYTHON_TESTS.is_dir():
            return None
        if importlib.util.find_spec("test") and importlib.util.find_spec("test.test_os"):
            return None
        return "this Python lacks CPython's tests: for Python 3.11, run .ci/cpython-tests"


# The tests of the modules that Keepstep patches, and of those that reach files through them.
_CPYTHON = {
    "test.test_os": 233,
    "test.test_posix": 112,
    "test.test_shutil": 125,
    "test.test_builtin": 99,
    "test.test_io": 281,
    "test.test_fileio": 81,
    "test.test_file": 28,
    "test.test_tempfile": 91,
    "test.test_glob": 12,
    "test.test_pathlib": 280,
    "test.test_posixpath": 67,
    "test.test_logging": 186,
    "test.test_time": 48,
    "test.test_strftime": 3,
    "test.test_sqlite3": 383,
    "test.test_subprocess": 178,
    "test.test_concurrent_futures": 54,
    "test.test_importlib": 1258,
    "test.test_ctypes": 371,
    "test.test_socket": 78,
    "test.test_ssl": 5,
    "test.test_mmap": 32,
    "test.test_gzip": 56,
    "test.test_dbm_dumb": 21,
}
_ACCELERATE = {f"accelerate.test_utils.scripts.test_{name}": 1 for name in ("ops", "sync", "script")}
_TORCH_TESTING = ("torch.testing._internal.common_utils",)

SUITES = {
    "cpython": Suite(_CPYTHON, places=IN_RANK + IN_SPARE),
    "gloo": Suite({DISTRIBUTED_TEST: 105}, ranks=3, preload=_TORCH_TESTING),  # its subgroups need three ranks
    "nccl": Suite({DISTRIBUTED_TEST: 110}, backend="nccl"),
    "accelerate": Suite(_ACCELERATE, preload=("accelerate",)),
    # The part in tests/promises.md: one test of each kind of collective, and the file functions that the journal patches.
    "sample": Suite(
        {"test.test_os": 40, "test.test_shutil": 30, "test.test_time": 4, DISTRIBUTED_TEST: 12},
        preload=_TORCH_TESTING,
        only="test_os:(File|Link|Makedir|OSError|RemoveDirs|TestScandir)|test_shutil:Test(RmTree|Move)"
        "|test_time:TimeTestCase.test_(strftime|clock_monotonic|perf)"
        "|distributed_test:test_(all_gather|all_gather_object_default_pg|all_reduce_sum_async|all_reduce_coalesced_sum"
        "|batch_isend_irecv_gloo|broadcast|gather|get_backend|reduce_max|scatter|send_recv_with_tag|sparse_all_reduce_sum"
        "|DistributedDataParallelCPU)$",
    ),
}
