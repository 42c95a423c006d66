"""Errors that a script can cause on a real GPU. Each affects only its own process, and the stub imitates it."""

import torch

from tests.cuda import hardware
from tests.cuda.stub import control

UNMAPPED_ADDRESS = 0x7000_0000_0000
STUCK_CYCLES = 200 * 10**9  # about 100 s, so that the kernel ends even if its process is left behind


def illegal_address():
    if hardware.uses_stub():
        control.inject_cuda_error(control.ILLEGAL_ADDRESS)
    else:
        target = torch.empty(0, device="cuda")
        target.set_(
            torch._C._construct_storage_from_data_pointer(UNMAPPED_ADDRESS, target.device, 1024)
        ).cos_()


def device_assert():
    if hardware.uses_stub():
        control.inject_cuda_error(control.DEVICE_ASSERT)
    else:
        torch.nn.functional.embedding(torch.full((1,), 2, device="cuda"), torch.ones(2, 2, device="cuda"))


def out_of_memory():
    torch.empty(2 * torch.cuda.mem_get_info()[1], dtype=torch.uint8, device="cuda")


def stuck_kernel():
    if hardware.uses_stub():
        control.launch_stuck_kernel()
    else:
        torch.cuda._sleep(STUCK_CYCLES)


ERRORS = {error.__name__: error for error in (illegal_address, device_assert, out_of_memory, stuck_kernel)}
