"""The forms in which a fault reaches a training process. Each is a function that the model calls."""

import errno
import multiprocessing
import os
import random
import signal

from tests.cuda.stub import control

KERNELS_PER_STEP = 100


def ecc_error():
    control.inject_cuda_error()


def ecc_error_anywhere():
    """Fail within about a step, so also in the commit point and in the update."""
    control.inject_cuda_error_later(random.SystemRandom().randrange(KERNELS_PER_STEP))


def ecc_error_in_collective():
    control.configure(collective_ms=5)
    control.inject_cuda_error_in_collective()


def launch_failure():
    control.inject_cuda_error(control.LAUNCH_FAILURE)


def nvlink_error():
    control.inject_cuda_error(control.NVLINK_ERROR)


def device_assert():
    control.inject_cuda_error(control.DEVICE_ASSERT)


def driver_error():
    launch_failure()
    raise RuntimeError("CUDA driver error: unspecified launch failure")


def cublas_error():
    launch_failure()
    raise RuntimeError("cuBLAS Error: an internal operation failed")


def triton_error():
    ecc_error()
    raise RuntimeError("Triton Error [CUDA]: uncorrectable ECC error encountered")


def wrapped_error():
    try:
        triton_error()
    except RuntimeError:
        raise ValueError("the batch could not be processed") from None


def broken_gpu():
    control.break_gpu()


def stuck_kernel():
    control.launch_stuck_kernel()


def stuck_collective():
    control.lose_next_collective()


def full_launch_queue():
    """Block as compiled code does behind a collective whose peer has failed."""
    control.launch_stuck_kernel()
    control.fill_launch_queue(holding_gil=True)


def nccl_error():
    control.inject_nccl_error()


def segmentation_fault():
    os.kill(os.getpid(), signal.SIGSEGV)


def kill_in_transfer():
    control.kill_in_next_transfer()


def killed_loader_worker():
    multiprocessing.active_children()[0].kill()


def lost_file_system():
    raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN), "/data/train.bin")


def disk_error():
    raise OSError(errno.EIO, os.strerror(errno.EIO), "/scratch/cache")
