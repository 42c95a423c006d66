"""Report it as a violation if Keepstep seeds or sets a GPU's default generator, other than to restore a rank.

Even a write of the same state makes cuDNN's RNN dropout take a new seed, so it changes a healthy job's results.
"""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

from tests.cuda.stub.control import library

# These only pass a write on. `_lazy_init` is not one of them: it runs the writes that the script has queued.
_FORWARDING_MODULES = {"contextlib", "torch.random", "torch.cuda.random", "torch.accelerator.random"}
_FORWARDING_FUNCTIONS = {"_lazy_call", "_fn", "inner"}  # the last two are `torch._disable_dynamo`
_RESTORES = {
    ("keepstep.worker.tensors.rng", "restore_device"),
    ("keepstep.transparent.snapshot.type_rules.standard_rules", "_TorchGenerators.restore"),
}


def _check(address: int) -> None:
    if all(generator._cdata != address for generator in sys.modules["torch"].cuda.default_generators):
        return
    frame = sys._getframe().f_back
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        is_torch = module.startswith("torch.")
        if module not in _FORWARDING_MODULES and not (
            is_torch and frame.f_code.co_name in _FORWARDING_FUNCTIONS
        ):
            break
        frame = frame.f_back
    # Keepstep's workloads are training scripts.
    if frame is None or not module.startswith("keepstep.") or module.endswith("workload"):
        return
    if (module, frame.f_code.co_qualname) not in _RESTORES:
        text = f"CUDA stub: {module}.{frame.f_code.co_qualname} has written to a GPU's default generator\n"
        sys.stderr.write(text)
        Path(os.environ["CUDA_STUB_DIR"], f"violation-{os.getpid()}").write_text(text)


def install() -> None:
    """Check each write from now on."""
    callback = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(_check)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(callback))  # snapshots could not copy a variable that held it
    pointer = ctypes.c_void_p.in_dll(library, "stub_on_generator_write")
    pointer.value = ctypes.cast(callback, ctypes.c_void_p).value
