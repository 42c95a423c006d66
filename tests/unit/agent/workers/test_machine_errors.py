"""Which output shows that a disk or a GPU has made a worker exit."""

from pathlib import Path

import pytest

from keepstep.agent.workers.machine_errors import TAIL_BYTES, machine_error_in


@pytest.mark.parametrize(
    ("output", "error"),
    [
        ("OSError: [Errno 5] Input/output error: '/data/secret'", "Input/output error"),
        ("cp: error writing 'a': No space left on device", "No space left on device"),
        (
            "RuntimeError: PytorchStreamWriter failed writing file data/0: file write failed",
            "file write failed",
        ),
        ("RuntimeError: CUDA error: uncorrectable ECC error encountered", "CUDA error"),
        ("RuntimeError: CUDA error: device-side assert triggered", ""),
        ("RuntimeError: HIP error: unspecified launch failure", "HIP error"),
        ("RuntimeError: HIP error: invalid device ordinal", ""),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'a'", ""),
        ("OSError: [Errno 112] Host is down: '/data/secret'", "Host is down"),
        ("TimeoutError: [Errno 110] Connection timed out", ""),
        ("Stale file handle\n" + "." * TAIL_BYTES + "\nValueError: a typo", ""),
    ],
    ids=range(11),
)
def test_only_errors_of_the_machine_are_found(tmp_path: Path, output: str, error: str) -> None:
    (tmp_path / "stderr").write_bytes(b"\xff" + output.encode())
    assert machine_error_in(tmp_path / "stderr") == error
