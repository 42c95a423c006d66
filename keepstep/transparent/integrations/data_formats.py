"""Libraries that read and write files in native code, and need only a few declarations each."""

from __future__ import annotations

from keepstep.patching.declarations import Integration
from keepstep.transparent.sandbox.native import FILL, READ, WRITE, FileFunction, register_file_functions

_CONTAINS_WRITES = "Keeps warm-ups and drills from writing the job's files."


def _declare_safetensors() -> None:
    register_file_functions(
        "safetensors",
        FileFunction("serialize_file", 1, "filename", WRITE),
        FileFunction("safe_open", 0, "filename", READ),
    )


def _declare_tokenizers() -> None:
    register_file_functions(
        "tokenizers",
        FileFunction("Tokenizer.save", 1, "path", WRITE),
        FileFunction("Tokenizer.from_file", 0, "path", READ),
        FileFunction("models.Model.save", 1, "folder", FILL),
    )


def _declare_h5py() -> None:
    register_file_functions("h5py", FileFunction("File.__init__", 1, "name", READ, "mode"))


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
        name="tokenizers",
        distributions=("tokenizers",),
        tested=("0.23",),
        purpose=_CONTAINS_WRITES,
        declare=_declare_tokenizers,
    ),
    Integration(
        name="h5py",
        distributions=("h5py",),
        tested=("3.16",),
        purpose=_CONTAINS_WRITES,
        declare=_declare_h5py,
    ),
    Integration(
        name="OpenCV",
        distributions=("opencv-python", "opencv-python-headless"),
        tested=(),
        purpose=_CONTAINS_WRITES,
        declare=_declare_opencv,
    ),
)
