"""Tells who owns a file, from the directories that this machine and this process really use."""

from __future__ import annotations

import contextlib
import enum
import importlib.util
import os
import re
import sys

from keepstep.inputs.cache_paths import is_cache
from keepstep.system.code_origin import library_folders
from keepstep.system.linux import O_PATH
from keepstep.transparent.sandbox import paths, places
from keepstep.transparent.sandbox.originals import posix
from keepstep.worker.process.inputs.setup_inputs import is_in_secrets

_KERNEL = re.compile(r"/(proc|sys)/|/dev/(?!shm/)|/dev/shm/keepstep-")
# The C library maps these into any process, and the node updates them.
_C_LIBRARY = re.compile(
    r"/usr/(lib|share)/locale/|/usr/lib(64|/[^/]+)?/gconv/|/var/(lib/sss|(db|cache|lib)/nscd)/"
)
# PyTorch generates this module in a new temporary directory in each process.
_TORCH_TEMPLATE = "/_remote_module_non_scriptable.py"
_SYSTEM = re.compile(
    r"/((var/)?run(?!/media/)|(usr/)?lib(32|64|exec)?|usr/(share|include|s?bin|local/cuda[^/]*))/"
    r"|/etc/(?!.*\.(ya?ml|json|toml)$)"  # containers get the job's configuration there
    r"|/dev/shm/(sem\.|torch_|nccl|psm_|pym-|cuda)(?=[^/]*$)"
)
_COMPILER_CACHE = re.compile(
    r"/(\.triton|\.nv|kernels|torch_extensions|torchinductor_[^/]*|vllm|flashinfer|\.deep_gemm)$"
)
_COMPILER_VARIABLES = (
    "TORCHINDUCTOR_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR",
    "TRITON_CACHE_DIR",
    "CUDA_CACHE_PATH",
    "VLLM_CACHE_ROOT",
    "DG_JIT_CACHE_DIR",
)


class FileOwner(enum.Enum):
    """The owner of the directory that a file is in."""

    USER = enum.auto()
    SYSTEM = enum.auto()  # also a tool that keeps its settings in the home directory, and git
    LIBRARY_CACHE = enum.auto()  # downloads, and datasets that are derived from them
    INSTALLATION = enum.auto()  # recorded only if it is code that is loaded, or if it is held
    RUNTIME = enum.auto()  # the kernel, Keepstep or a compiler. These files are no inputs.


def owner_of(path: str, directory: str) -> FileOwner:
    """Classify an absolute path. `directory` is the job's start directory."""
    if _KERNEL.match(path) or _C_LIBRARY.match(path) or path.endswith(_TORCH_TEMPLATE):
        return FileOwner.RUNTIME
    if path.startswith(library_folders()):
        return FileOwner.INSTALLATION
    if _is_cached_bytecode(path):
        return FileOwner.RUNTIME
    paths.mounts().note_use(path)
    canonical = resolved(path)
    if canonical.startswith(library_folders()):
        return FileOwner.INSTALLATION
    own = [os.path.dirname(os.environ.get(name, "")) for name in ("KEEPSTEP_SOCKET", "KEEPSTEP_PAGE")]
    # A streaming dataset evicts its shards and downloads them again.
    if paths.enclosing(canonical, [*filter(None, own), *places.download_folders.copy() - {directory}]):
        return FileOwner.RUNTIME
    if (cache := paths.enclosing(canonical, places.caches_of_job(directory))) is not None:
        return FileOwner.RUNTIME if _is_compiler_cache(cache) else FileOwner.LIBRARY_CACHE
    system_prefix = _system_prefix(path, canonical)
    is_system_file = system_prefix is not None and not (
        paths.within(path, directory) and f"{directory}/".startswith(system_prefix)
    )
    return FileOwner.SYSTEM if is_system_file else FileOwner.USER


def resolved(path: str) -> str:
    """Like `os.path.realpath` for an absolute path, whose lookups the sandbox would take for the script's."""
    with contextlib.suppress(OSError):
        descriptor = posix.open(path, O_PATH)
        try:
            return posix.readlink(f"/proc/self/fd/{descriptor}")
        finally:
            os.close(descriptor)
    folder, name = os.path.split(path)
    return path if folder == path else os.path.join(resolved(folder), name)


def is_secret(path: str, directory: str) -> bool:
    """Return whether a file is under a `secrets` directory, also by way of a link."""
    return is_in_secrets(path, directory) or is_in_secrets(resolved(path), directory)


def _is_cached_bytecode(path: str) -> bool:
    """The input is the module's source. After an edit, Python reads the outdated bytecode and then replaces it."""
    try:
        return path.endswith(".pyc") and paths.status(importlib.util.source_from_cache(path)) is not None
    except ValueError:
        return False


def _is_compiler_cache(cache: str) -> bool:
    """Tell the kind of one of the configured caches. A compiler names its thousands of files after their sources."""
    configured = filter(None, map(os.environ.get, _COMPILER_VARIABLES))
    return _COMPILER_CACHE.search(cache) is not None or any(
        paths.mounts().resolve(os.path.expanduser(folder)) == cache for folder in configured
    )


def _system_prefix(path: str, canonical: str) -> str | None:
    """Return the start of a path that leads into a directory of the system or a tool."""
    if match := _SYSTEM.match(path):
        return match[0]
    project, has_git, _ = path.partition("/.git/")
    if has_git and paths.status(f"{project}/.git/HEAD"):
        return f"{project}/.git/"
    hidden_in_home = os.path.expanduser("~/.")
    # Scripts keep their own prepared data in ~/.cache, whereas code there is a compiler's.
    if path.startswith(hidden_in_home) and (not is_cache(path) or path.endswith((".py", ".so"))):
        return hidden_in_home
    prefixes = (sys.prefix, sys.base_prefix)
    return paths.enclosing(
        canonical, (f"{root}/{name}" for root in prefixes for name in ("lib", "share", "ssl"))
    )


def has_tool_name(name: str) -> bool:
    """Guess whether a file is a lock or generated code, of which a warm-up must not get an old version."""
    return name.endswith(".lock") or (name.endswith((".py", ".pyc")) and is_cache(name, of_tool=True))
