"""Libraries that keep data or write files in native code, and need only a few declarations each."""

from __future__ import annotations

from keepstep.patching.declarations import Integration
from keepstep.transparent.sandbox.native import READ, WRITE, FileFunction, register_file_functions
from keepstep.transparent.snapshot.declared_types import CACHE_ATTRIBUTES, Treatment, declare_types

_CONTAINS_WRITES = "Keeps warm-ups and drills from writing the job's files."


def _declare_safetensors() -> None:
    register_file_functions(
        "safetensors",
        FileFunction("serialize_file", 1, "filename", WRITE),
        FileFunction("safe_open", 0, "filename", READ),
    )


def _declare_pandas() -> None:
    CACHE_ATTRIBUTES["pandas"] = "_cache"
    declare_types(
        Treatment.MOSTLY_CONSTANT,
        "pandas._libs.internals.BlockManager",
        "pandas.core.internals",
        "pandas.Index",
        "pandas.core.indexes.base.Index",
    )


def _declare_opencv() -> None:
    register_file_functions("cv2", FileFunction("imwrite", 0, "filename", WRITE))


INTEGRATIONS = (
    Integration(
        name="safetensors",
        distributions=("safetensors",),
        tested=("0.8",),
        purpose=_CONTAINS_WRITES,
        declare=_declare_safetensors,
    ),
    Integration(
        name="pandas",
        distributions=("pandas",),
        tested=("3.1",),
        purpose="Stores a DataFrame once, and checks it for changes.",
        declare=_declare_pandas,
    ),
    Integration(
        name="Pillow",
        distributions=("pillow",),
        tested=("13",),
        purpose="Captures images.",
        declare=lambda: declare_types(Treatment.PICKLED_DATA, "PIL.Image.Image"),
    ),
    Integration(
        name="OpenCV",
        distributions=("opencv-python", "opencv-python-headless"),
        tested=(),
        purpose=_CONTAINS_WRITES,
        declare=_declare_opencv,
    ),
)
