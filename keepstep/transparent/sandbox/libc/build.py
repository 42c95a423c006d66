"""Compiles the library of hooks from the C files in this directory, and caches it."""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
import shutil
import subprocess
from pathlib import Path

from keepstep.inputs.mounts import MAX_LINKS
from keepstep.transparent.sandbox import kernel, paths, shadow, syscalls

#: Where the shared state starts in the file that holds the library.
STATE_OFFSET = 1 << 20

_SOURCES = Path(__file__).parent
_CACHE = _SOURCES / "__pycache__"
_TIMEOUT_S = 120
_DIGEST_BYTES = 32
# Two hooks need the tail calls of -O2. Callers pass null pointers that the C library's headers rule out.
_FLAGS = (
    *("-shared", "-fPIC", "-std=gnu11", "-O2", "-fno-inline", "-fno-delete-null-pointer-checks"),
    *("-fvisibility=hidden", "-U_FORTIFY_SOURCE", "-Wl,-z,now", "-pipe"),
    f'-DMARKERS="{shadow.MARKERS}"',
    f'-DALIAS="{shadow.ALIAS}"',
    f"-DMAX_LINKS={MAX_LINKS}",
    f"-DRESERVED_BYTES={paths.RESERVED_BYTES}",
    f"-DUNFILTERED={kernel.UNFILTERED}",
    f"-DFILTER_PROBE={kernel.FILTER_PROBE}",
    f"-DSTATE_OFFSET={STATE_OFFSET}",
)


def library(temporary: str) -> bytes:
    """Return the compiled library. Call it outside the sandbox.

    Args:
        temporary: A private directory. It is also the cache if Keepstep's installation is read-only.

    Raises:
        OSError: If the library is not cached and cannot be compiled.
    """
    name = _cache_name()
    caches = (_CACHE / name, Path(temporary, name))
    for cache in caches:
        with contextlib.suppress(OSError):
            stored = cache.read_bytes()
            if hashlib.sha256(stored[_DIGEST_BYTES:]).digest() == stored[:_DIGEST_BYTES]:
                return stored[_DIGEST_BYTES:]
    code = _compile(temporary)
    for cache in caches:
        # Readers check the digest, so writers on several nodes need no lock.
        with contextlib.suppress(OSError):
            cache.parent.mkdir(exist_ok=True)
            cache.write_bytes(hashlib.sha256(code).digest() + code)
            break
    return code


def why_unavailable() -> str | None:
    """Return why `library` would fail, as far as that is known without compiling."""
    try:
        _find_compiler()
    except OSError as error:
        return None if os.path.exists(_CACHE / _cache_name()) else str(error)
    return None


def _cache_name() -> str:
    digest = hashlib.sha256(repr((_FLAGS, os.confstr("CS_GNU_LIBC_VERSION"))).encode())
    for source in sorted(_SOURCES.glob("*.[ch]")):
        digest.update(source.read_bytes())
    return f"hooks-{os.uname().machine}-{digest.hexdigest()[:16]}.bin"


def _find_compiler() -> str:
    if syscalls.ARCHITECTURE is None:
        raise OSError("the processor is neither x86-64 nor AArch64")
    # The system's compiler matches its C library, and PATH may lead to file servers that the job does not use.
    for name in ("cc", "gcc", "clang", os.environ.get("CC", "")):
        if compiler := shutil.which(name, path=os.defpath):
            break
    else:
        raise OSError("there is no C compiler in /usr/bin, and $CC is not the path of one")
    if compiler != os.environ.get("CC") and not os.path.exists("/usr/include/stdio.h"):
        raise OSError("/usr/include/stdio.h is missing")
    return compiler


def _compile(temporary: str) -> bytes:
    compiler = _find_compiler()
    output = Path(temporary, f"hooks-{secrets.token_hex(8)}.so")
    try:
        done = subprocess.run(
            [compiler, *_FLAGS, "-o", str(output), "-x", "c", "-", "-ldl"],
            input="".join(f'#include "{source.name}"\n' for source in sorted(_SOURCES.glob("*.c"))),
            cwd=_SOURCES,
            env={"PATH": f"{os.path.dirname(compiler)}:{os.defpath}", "TMPDIR": temporary},
            capture_output=True,
            errors="replace",
            timeout=_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            errors = (line for line in done.stderr.splitlines() if "error" in line)
            raise OSError(f"{compiler} failed: {next(errors, f'exit code {done.returncode}')}")
        return output.read_bytes()
    except subprocess.TimeoutExpired:
        raise OSError(f"{compiler} did not finish within {_TIMEOUT_S} s") from None
    finally:
        output.unlink(missing_ok=True)
