"""Lets an idle spare load Inductor before its script does. Must not import torch.

Scripts load Inductor at their first compilation, which takes seconds, and its modules read settings on import. So
ranks and drills leave a digest of those settings in the node's segment directory, and a spare loads Inductor early only
if its own are already the same. The file's suffix lists the optional parts that they have used.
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

_INDUCTOR = "torch._inductor.compile_fx"
_CODE_CACHE = "torch._inductor.codecache"
_CPU_PROBES = "torch._inductor.cpu_vec_isa"
_TRITON = "torch._inductor.runtime.triton_compat"
_COMPILER_VARIABLE = re.compile(rb"TORCH|INDUCTOR|DYNAMO|TRITON|AOT|ATEN|CXX")
_UNRELATED_VARIABLE = re.compile(rb"^_|KEEPSTEP|TORCHELASTIC|NCCL|NVML|TRITON_CACHE_DIR")
_PREFIX = "inductor-"

_is_published = False
_prepared_headers: list[Path] = []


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


def _has_cached_result(module: str, name: str) -> bool:
    cache_info = getattr(getattr(sys.modules.get(module), name, None), "cache_info", None)
    return cache_info is not None and cache_info().currsize > 0


def _used_parts() -> list[str]:
    """Return the optional parts of Inductor that this process has set up. Each is slow, and needed only once."""
    parts = []
    if _has_cached_result(_TRITON, "triton_key"):
        parts.append("triton")
    if _has_cached_result(_CPU_PROBES, "valid_vec_isa_list"):
        parts.append("cpu")
    # The C++ wrappers of GPU kernels have another header.
    has_header = _has_cached_result(_CODE_CACHE, "_precompile_header")
    if has_header and sys.modules[_CODE_CACHE].CppPythonBindingsCodeCache.cache:
        parts.append("header")
    return parts


def publish_compiler_settings() -> None:
    """Tell this node's spares once the script has loaded Inductor. Call at commit points."""
    global _is_published
    if _is_published or _INDUCTOR not in sys.modules:
        return
    _is_published = True
    with contextlib.suppress(Exception):  # spares then load it in their warm-up
        parts = "+".join(_used_parts()) or "none"
        (_segment_dir() / f"{_PREFIX}{_settings_digest()}.{parts}").touch()


def load_compiler() -> bool:
    """Load Inductor if all that have used it on this node had this process's settings. Returns whether it did."""
    published = list(_segment_dir().glob(f"{_PREFIX}*"))
    if not published or {path.stem for path in published} != {_PREFIX + _settings_digest()}:
        return False
    importlib.import_module(_INDUCTOR)
    importlib.import_module(_CODE_CACHE).torch_key()  # hashes PyTorch's source files
    parts = {part for path in published for part in path.suffix[1:].split("+")}
    if "triton" in parts:
        importlib.import_module(_TRITON).triton_key()  # hashes a library of about 500 MB
    if "cpu" in parts:
        importlib.import_module(_CPU_PROBES).valid_vec_isa_list()  # runs a program for each instruction set
    if "header" in parts:
        _prepare_header()
    # A lookup of an unknown file resolves the paths of all modules imported since the last one. Dynamo causes such
    # a lookup, which is slow in the sandbox.
    inspect.getmodule(compile("", os.devnull, "exec"))
    return True


def _prepare_header() -> None:
    """Have Inductor preprocess and hash the header of its CPU kernels, as it does before it loads the first one."""
    code_cache = importlib.import_module(_CODE_CACHE)
    # This empty kernel is never built, because nothing asks for the result.
    code_cache.CppPythonBindingsCodeCache.load_pybinding_async([], "")
    _prepared_headers.extend(Path(code_cache._HEADER_DIR).glob("*.h"))


def forget_removed_headers() -> None:
    """Call before the warm-up. Inductor remembers its header's path, which a cleanup of /tmp may have removed since."""
    if not all(map(os.path.exists, _prepared_headers)):
        sys.modules[_CODE_CACHE]._precompile_header.cache_clear()


def forbid_early_loading() -> None:
    """Make this node's later spares leave Inductor to their warm-up."""
    (_segment_dir() / f"{_PREFIX}failed").touch()
