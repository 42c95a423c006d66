"""PyArrow: its readers continue on a replacement, and its writers stay in the sandbox.

Tests: `tests/unit/transparent/loaders/test_arrow.py`, `tests/unit/transparent/sandbox/test_containment.py`
and `tests/transparent/test_data.py`.
"""

from keepstep.patching.declarations import Adapter, Integration, lazy_installer
from keepstep.transparent.sandbox.native import FILL, READ, WRITE, FileFunction, register_file_functions
from keepstep.transparent.snapshot.declared_types import Treatment, declare_types

_FILE_FUNCTIONS = {
    "pyarrow": (
        FileFunction("OSFile", 0, "path", READ, "mode"),
        FileFunction("memory_map", 0, "path", READ, "mode"),
        FileFunction("create_memory_map", 0, "path", WRITE),
        FileFunction("input_stream", 0, "source", READ),
        FileFunction("output_stream", 0, "source", WRITE),
        FileFunction("ipc.RecordBatchFileWriter.__init__", 1, "sink", WRITE),
        FileFunction("ipc.RecordBatchStreamWriter.__init__", 1, "sink", WRITE),
        FileFunction("ipc.RecordBatchFileReader.__init__", 1, "source", READ),
        FileFunction("ipc.RecordBatchStreamReader.__init__", 1, "source", READ),
    ),
    "pyarrow.parquet": (
        FileFunction("ParquetWriter.__init__", 1, "where", WRITE),
        FileFunction("ParquetFile.__init__", 1, "source", READ),
        FileFunction("read_table", 0, "source", READ),
    ),
    "pyarrow.feather": (
        FileFunction("write_feather", 1, "dest", WRITE),
        FileFunction("read_table", 0, "source", READ),
    ),
    "pyarrow.csv": (
        FileFunction("write_csv", 1, "output_file", WRITE),
        FileFunction("read_csv", 0, "input_file", READ),
    ),
    "pyarrow.dataset": (FileFunction("write_dataset", 1, "base_dir", FILL),),
}
_IMMUTABLE_TYPES = (
    "Array",
    "Buffer",
    "ChunkedArray",
    "DataType",
    "Field",
    "RecordBatch",
    "Scalar",
    "Schema",
    "Table",
)


def _declare() -> None:
    declare_types(Treatment.IMMUTABLE, *(f"pyarrow.lib.{name}" for name in _IMMUTABLE_TYPES))
    for module, functions in _FILE_FUNCTIONS.items():
        register_file_functions(module, *functions)


INTEGRATIONS = (
    Integration(
        name="PyArrow",
        distributions=("pyarrow",),
        tested=("27",),
        purpose="Continues readers of Arrow and Parquet files, and keeps warm-ups and drills from writing them.",
        declare=_declare,
        adapters=(
            Adapter(
                module="pyarrow.ipc",
                targets=(
                    "RecordBatchFileReader.__init__",
                    "RecordBatchStreamReader.__init__",
                    "RecordBatchStreamReader.read_next_batch",
                ),
                install=lazy_installer(f"{__name__}.readers:install_ipc"),
                consequence="a job is unprotected while it has an Arrow file open",
            ),
            Adapter(
                module="pyarrow.parquet.core",
                targets=("ParquetFile.__init__", "ParquetFile.iter_batches"),
                install=lazy_installer(f"{__name__}.readers:install_parquet"),
                consequence="a job is unprotected while it has a Parquet file open",
            ),
        ),
    ),
)
