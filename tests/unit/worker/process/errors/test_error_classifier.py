"""CUDA errors are told apart by their cause, whoever words or wraps them."""

import errno

import pytest

from keepstep.worker.process.errors.error_classifier import hardware_cause, is_hardware


@pytest.mark.parametrize(
    "advice", ["", "Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions."]
)
@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        ("uncorrectable ECC error encountered", True),
        ("unspecified launch failure", True),
        ("device-side assert triggered", False),
        ("initialization error", True),
        ("out of memory", False),
        ("operation failed due to a previous error during capture", False),
        ("operation not permitted when stream is capturing", False),
    ],
)
@pytest.mark.parametrize("runtime", ["CUDA", "HIP"])
def test_cause_decides_whether_the_hardware_is_blamed(runtime, cause, advice, expected):
    assert is_hardware(RuntimeError(f"{runtime} error: {cause}\n{advice}")) is expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("CUDA driver error: unspecified launch failure", True),
        ("CUDA driver error: unknown error", True),
        ("Triton Error [CUDA]: an illegal memory access was encountered", True),
        ("Triton Error [CUDA]: uncorrectable NVLink error detected during the execution", True),
        ("in function cublas_gemm: cuBLAS Error: the function failed to launch on the GPU", True),
        ("Triton Error [CUDA]: invalid argument", False),
        ("Triton Error [CUDA]: device-side assert triggered", False),
        ("Triton Error [HIP]: unknown error", True),
        ("membership error: unknown error", False),
        ("the tokenizer failed: unknown error", False),
    ],
)
def test_drivers_words_count_under_any_prefix(text, expected):
    assert is_hardware(RuntimeError(text)) is expected


def during(handled, error):
    error.__context__ = handled
    return error


@pytest.mark.parametrize("fault", [RuntimeError("CUDA error: unknown error"), OSError(errno.EIO, "")])
def test_fault_is_found_behind_other_exceptions(fault):
    wrapper = ValueError("training failed")
    wrapper.__cause__ = ExceptionGroup("tasks", [KeyError(), fault])
    assert hardware_cause(during(wrapper, SystemExit(1))) is fault
    assert hardware_cause(during(fault, KeyboardInterrupt())) is None


def test_fault_during_a_retry_after_running_out_of_memory_is_the_hardwares():
    assert is_hardware(during(RuntimeError("CUDA out of memory"), RuntimeError("CUDA error: unknown error")))


def test_cyclic_chain_ends():
    error = RuntimeError("a bug")
    error.__cause__ = error
    assert not is_hardware(error)


@pytest.mark.parametrize(
    ("error", "answer", "expected"),
    [
        (ValueError("no kernel found"), "uncorrectable ECC error encountered", True),
        (RuntimeError("CUBLAS_STATUS_EXECUTION_FAILED"), "device-side assert triggered", False),
        (ValueError("a bug"), "operation not permitted when stream is capturing", False),
    ],
)
def test_answer_of_the_device_outweighs_the_exception(error, answer, expected):
    assert (hardware_cause(error, RuntimeError(f"CUDA error: {answer}")) is not None) is expected
