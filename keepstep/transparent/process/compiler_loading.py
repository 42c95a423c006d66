"""Lets an idle spare load Inductor before its script does. Must not import torch.

Scripts load Inductor at their first compilation, which takes seconds, and its modules read settings on import. So
ranks and drills leave a digest of those settings in the node's segment directory, and a spare loads Inductor early only
if its own are already the same.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import inspect
import os
import re
import sys
from pathlib import Path

_INDUCTOR, _CPU_PROBES = "torch._inductor.compile_fx", "torch._inductor.cpu_vec_isa"
_COMPILER_VARIABLE = re.compile(rb"TORCH|INDUCTOR|DYNAMO|TRITON|AOT|ATEN|CXX")
_UNRELATED_VARIABLE = re.compile(rb"^_|KEEPSTEP|TORCHELASTIC|NCCL|NVML|TRITON_CACHE_DIR")
_PREFIX = "inductor-"

_is_published = False


def _segment_dir() -> Path:
    return Path(os.environ["KEEPSTEP_PAGE"]).parent


def _settings_digest() -> str:
    variables = sorted(
        (name, value)
        for name, value in os.environb.items()
        if _COMPILER_VARIABLE.search(name) and not _UNRELATED_VARIABLE.search(name)
    )
    config = sys.modules.get("torch._inductor.config")  # importing it here would fix its defaults
    options = None if config is None else sorted(config.get_config_copy().items())
    return hashlib.sha256(repr((variables, options)).encode()).hexdigest()


def publish_compiler_settings() -> None:
    """Tell this node's spares once the script has loaded Inductor. Call at commit points."""
    global _is_published
    if _is_published or _INDUCTOR not in sys.modules:
        return
    _is_published = True
    with contextlib.suppress(Exception):  # spares then load it in their warm-up
        device = "cpu" if sys.modules[_CPU_PROBES].valid_vec_isa_list.cache_info().currsize else "other"
        (_segment_dir() / f"{_PREFIX}{_settings_digest()}.{device}").touch()


def load_compiler() -> bool:
    """Load Inductor if all that have used it on this node had this process's settings. Returns whether it did."""
    published = list(_segment_dir().glob(f"{_PREFIX}*"))
    if not published or {path.stem for path in published} != {_PREFIX + _settings_digest()}:
        return False
    importlib.import_module(_INDUCTOR)
    importlib.import_module("torch._inductor.codecache").torch_key()  # hashes PyTorch's source files
    if any(path.suffix == ".cpu" for path in published):
        importlib.import_module(_CPU_PROBES).valid_vec_isa_list()  # runs a program for each instruction set
    # Dynamo's first such lookup resolves the path of every module, which is slow in the sandbox.
    inspect.getmodule(load_compiler.__code__)
    return True


def forbid_early_loading() -> None:
    """Make this node's later spares leave Inductor to their warm-up."""
    (_segment_dir() / f"{_PREFIX}failed").touch()
