"""CUDA errors are told apart by their cause, whatever advice PyTorch appends."""

import pytest

from keepstep.worker.process.error_classifier import is_hardware


@pytest.mark.parametrize(
    "advice", ["", "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."]
)
@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        ("uncorrectable ECC error encountered", True),
        ("unspecified launch failure", True),
        ("device-side assert triggered", False),
        ("out of memory", False),
    ],
)
def test_cause_decides_whether_the_hardware_is_blamed(cause, advice, expected):
    assert is_hardware(RuntimeError(f"CUDA error: {cause}\n{advice}")) is expected
