"""`NativeLibrary`, and the functions that load the extension and the sandbox's hooks.

A library is compiled at installation, often on another machine than the one that loads it. In a checkout, its sources
may have changed since. So every library contains a digest of its sources, which is compared before it is loaded.
"""

from __future__ import annotations

import ctypes
import hashlib
import importlib.machinery
import importlib.util
import os
import platform
import struct
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

PACKAGE = Path(__file__).resolve().parents[1]
BUILD_COMMAND = "python -m keepstep.native.build"

# CFLAGS is ignored: two hooks need the tail calls of -O2, and -march=native would crash other nodes.
_FLAGS = (
    *("-shared", "-fPIC", "-std=gnu11", "-O2", "-pipe", "-fvisibility=hidden"),
    "-Werror=implicit-function-declaration",
    "-Wl,--as-needed",  # $CC may be a wrapper such as mpicc
)
_MFD_CLOEXEC = 1
# In the header of a 64-bit ELF file: the offset of the section table, the size of an entry, and their number.
_SECTION_TABLE = struct.Struct("=40xQ10xHH")


@dataclass(frozen=True, slots=True, kw_only=True)
class NativeLibrary:
    """A shared library that is compiled from C files of this package.

    Attributes:
        folder: The directory of the sources and of the library.
        sources: A pattern for the C files and their headers.
        file_name: It differs between the machines or interpreters that need builds of their own.
        flags: The compiler's options.
        loss: What a job loses without the library.
        variable: The environment variable with which a user does without the library.
        off_value: The value that says so.
    """

    name: str
    folder: Path
    sources: str
    file_name: str
    flags: tuple[str, ...]
    loss: str
    variable: str
    off_value: str

    @property
    def path(self) -> Path:
        return self.folder / self.file_name

    @property
    def fix(self) -> str:
        """How to get the library back."""
        return (
            f"Run `{BUILD_COMMAND}` on a machine that has a C compiler and the nodes' processor and glibc, "
            f"or set {self.variable}={self.off_value} to accept this"
        )

    def is_turned_off(self) -> bool:
        return os.environ.get(self.variable) == self.off_value

    def notice(self, reason: str) -> str:
        """Return a job's warning. It names no process or node, so that the controller shows it once."""
        return f"{self.loss}: {reason}. {self.fix}"

    def source_files(self) -> list[Path]:
        return sorted(self.folder.glob(self.sources))

    def digest(self) -> str:
        """Return the text that a build from the present sources contains."""
        contents = [source.read_bytes() for source in self.source_files()]
        return hashlib.sha256(b"\0".join([repr(self.flags).encode(), *contents])).hexdigest()

    def read(self) -> bytes:
        """Return the library's file.

        Raises:
            OSError: If it is missing, incomplete or stale.
        """
        try:
            code = self.path.read_bytes()
        except FileNotFoundError:
            raise OSError(f"{self.file_name} was not built when Keepstep was installed") from None
        # The dynamic linker would map the missing part, and the process would die of SIGBUS.
        if _is_truncated(code):
            raise OSError(f"{self.file_name} is incomplete")
        if self.digest().encode() not in code:
            raise OSError(f"{self.file_name} was built from other sources than the present ones")
        return code


EXTENSION = NativeLibrary(
    name="C extension",
    folder=PACKAGE / "worker/process",
    sources="fast_checks.c",
    file_name=f"fast_checks{importlib.machinery.EXTENSION_SUFFIXES[0]}",
    flags=(*_FLAGS, "-DNDEBUG", "-fwrapv", "-fno-strict-aliasing"),
    loss="every step takes longer, because Keepstep's checks run without its C extension",
    variable="KEEPSTEP_EXTENSION",
    off_value="off",
)
HOOKS = NativeLibrary(
    name="sandbox hooks",
    folder=PACKAGE / "transparent/sandbox/libc",
    sources="*.[ch]",
    file_name=f"hooks-{platform.machine()}.so",
    # Callers pass null pointers that the C library's headers rule out.
    flags=(
        *_FLAGS,
        "-fno-inline",
        "-fno-delete-null-pointer-checks",
        "-U_FORTIFY_SOURCE",
        "-Wl,-z,now",
        "-ldl",
    ),
    loss="spares run no drill or warm-up in advance, and a replacement can change the job's files through native code",
    variable="KEEPSTEP_SANDBOX",
    off_value="redirect",
)
LIBRARIES = (EXTENSION, HOOKS)


def load_extension() -> ModuleType:
    """Return the module `fast_checks`.

    It is loaded by its path, because an import could find the build of another checkout through an editable
    installation.

    Raises:
        OSError: If it cannot be used.
    """
    EXTENSION.read()
    spec = importlib.util.spec_from_file_location("keepstep.worker.process.fast_checks", EXTENSION.path)
    assert spec is not None and spec.loader is not None
    try:
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    except Exception as error:  # the module's initialization may raise anything
        raise _load_error(EXTENSION, str(EXTENSION.path), error) from None
    return module


def copy_hooks() -> int:
    """Return the descriptor of a copy of the hooks in memory, which survives cleanups and needs no executable mount.

    Raises:
        OSError: If they cannot be used.
    """
    code = HOOKS.read()
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError("the C library is older than glibc 2.27, and lacks memfd_create")
    descriptor: int = libc.memfd_create(b"keepstep-sandbox", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(f"memfd_create failed: {os.strerror(ctypes.get_errno())}")
    try:
        if os.write(descriptor, code) < len(code):
            raise OSError(f"{HOOKS.file_name} could not be copied into memory")
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def load_hooks(descriptor: int) -> ctypes.CDLL:
    """Load a result of `copy_hooks`. The hooks do nothing unless the sandbox has appended its state to that file.

    Raises:
        OSError: If this node cannot load them.
    """
    # Programs load the library by the same path, so it must name this process.
    path = f"/proc/{os.readlink('/proc/self')}/fd/{descriptor}"
    try:
        return ctypes.CDLL(path)
    except OSError as error:
        raise _load_error(HOOKS, path, error) from None


def why_unusable(library: NativeLibrary) -> str | None:
    """Return why this process cannot load the library. Trying has no effect on the process's calls."""
    try:
        if library is EXTENSION:
            load_extension()
        else:
            _try_hooks()
    except OSError as error:
        return str(error)
    return None


def _try_hooks() -> None:
    descriptor = copy_hooks()
    try:
        handle = load_hooks(descriptor)._handle
        # Otherwise a later load from a descriptor with the same number would return this idle copy.
        ctypes.CDLL(None).dlclose(ctypes.c_void_p(handle))
    finally:
        os.close(descriptor)


def _is_truncated(code: bytes) -> bool:
    """Linkers put the section table at the end. Unlike a checksum, this test survives `strip` and `patchelf`."""
    if len(code) < _SECTION_TABLE.size:
        return True
    offset, entry_bytes, count = _SECTION_TABLE.unpack_from(code)
    return bool(len(code) < offset + entry_bytes * count)


def _load_error(library: NativeLibrary, path: str, error: Exception) -> OSError:
    """Leave out the path, which may differ between ranks."""
    cause = str(error).replace(path, library.file_name).removeprefix(f"{library.file_name}: ")
    return OSError(f"{library.file_name} cannot be loaded: {cause}")
