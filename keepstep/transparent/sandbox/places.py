"""The sandbox's scratch space, and the directories that it shares with the job."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import getpass
import os
import re
import secrets
import tempfile
from pathlib import Path

from keepstep.inputs.temporary_space import with_room_first
from keepstep.system import private_files
from keepstep.system.linux import O_PATH
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import posix

# Libraries fill these under locks and name the entries after their contents. Sharing them saves the warm-up
# from downloading and compiling again, and a replacement goes on using what it has loaded from them.
_CACHE_VARIABLES = (
    *("HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "HF_XET_CACHE"),
    *("TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "TRITON_CACHE_DIR", "CUDA_CACHE_PATH"),
    *("VLLM_CACHE_ROOT", "DG_JIT_CACHE_DIR"),
)
_BASE_VARIABLES = ("HOME", "XDG_CACHE_HOME", "HF_HOME", "TORCH_HOME")
_KERNEL = re.compile(
    r"/(proc|sys)(/|$)|/dev(/(?!shm/)|$)|/dev/shm/(keepstep-|sem\.|torch_|nccl|psm_|pym-|cuda|__KMP)"
)
_PREFIX = "keepstep-sandbox-"

#: Directories that a dataset downloads its files into. They have no journal, because a download can be repeated.
download_folders: set[str] = set()


class Places:
    """Creates the scratch space, and knows where writes must reach the real files.

    Attributes:
        data: Holds everything that the sandbox drops.
        temporary: Holds the script's temporary files, which outlive the sandbox.
        system_temporary: The directory where those would otherwise be.
        temporary_names: Has an empty file for each result of `share_if_temporary`.
        own: Keepstep's directories, and others that are shared from the start.
    """

    def __init__(self) -> None:
        self.system_temporary = os.path.realpath(_system_temporary())
        self._start_directory = os.getcwd()
        # The agent removes these directories when the job ends.
        sockets = os.path.dirname(os.environ.get("KEEPSTEP_SOCKET", ""))
        segments = os.path.dirname(os.environ.get("KEEPSTEP_PAGE", ""))
        agent_folder = sockets and _choose_folder(sockets, segments)
        base = os.path.realpath(
            os.environ.get("KEEPSTEP_SANDBOX_DIR") or agent_folder or self.system_temporary
        )
        os.makedirs(base, exist_ok=True)
        _sweep(base)
        self._scratch, self._lock = _make_scratch(base)
        self.data = f"{self._scratch}/data"
        self.temporary_names = f"{self.data}/temporary-names"
        self.temporary = os.path.realpath(f"{agent_folder or self._scratch}/tmp")
        own = [self.data, self.temporary]
        if run_dir := os.environ.get("KEEPSTEP_RUN_DIR"):
            # Not the whole run directory: it may also be the script's output directory.
            own += [f"{run_dir}/logs", f"{run_dir}/reports"]
        for folder in (*own, self.temporary_names):
            private_files.make_directory(Path(folder))
        own += [sockets, segments]
        own.append(os.environ.get("CUDA_MPS_PIPE_DIRECTORY", "/tmp/nvidia-mps"))
        self.own = {os.path.realpath(folder) for folder in own if os.path.isdir(folder)}
        if run_dir:  # an injected fault leaves a file there, so that it occurs once
            self.own.add(os.path.realpath(f"{run_dir}/faults"))
        _own_folders()  # now, so that a takeover does not need the run directory's storage

        # The lock is the oldest file, so a cleanup by age takes it before any that the script has written.
        watched = (f"{self._scratch}/lock", self.temporary_names, self.data, self.temporary)
        self._watched = [posix.open(path, O_PATH) for path in watched]

    def is_damaged(self) -> bool:
        """Whether a cleanup has removed something that the sandbox needs. Its writes cannot be restored."""
        return any(map(_is_removed, tuple(self._watched)))

    def caches(self) -> tuple[str, ...]:
        """Return the shared caches, which may not exist yet. The script can move them at any time."""
        return _caches(self.system_temporary, self._start_directory)

    def is_own(self, path: str) -> bool:
        """Whether `path` belongs to Keepstep or the kernel."""
        if _KERNEL.match(path) or any(paths.within(path, folder) for folder in tuple(self.own)):
            return True
        if not path.startswith(prefix := f"{self.system_temporary}/"):
            return False
        name = path.removeprefix(prefix).partition("/")[0]
        return posix.access(f"{self.temporary_names}/{name}", os.F_OK)

    def share_if_temporary(self, path: str, mode: int) -> bool:
        """Share a new file if it looks like the work of mkstemp or mkdtemp, which may outlive the sandbox."""
        folder, name = os.path.split(path)
        if folder != self.system_temporary or mode & 0o077:
            return False
        paths.make_empty_file(f"{self.temporary_names}/{name}")
        return True

    def release(self) -> None:
        """Remove what the sandbox has written."""
        while self._watched:
            os.close(self._watched.pop())
        _remove_scratch(self._scratch)
        os.close(self._lock)


def is_shared_with_job(path: str) -> bool:
    """Whether a canonical path belongs to Keepstep, the kernel or a library's cache. Needs no sandbox."""
    own, temporary, directory = _own_folders()
    if any(paths.within(path, folder) for folder in own):
        return True
    paths.mounts().note_use(path)
    if (parent := os.path.dirname(path)) in download_folders and parent != directory:
        return True
    folders = _caches(temporary, directory)
    return bool(_KERNEL.match(path)) or any(paths.within(path, folder) for folder in folders)


def shared_folders() -> tuple[str, ...]:
    """Return the directories of `is_shared_with_job`, for native code."""
    own, temporary, directory = _own_folders()
    return (*own, *_caches(temporary, directory))


@functools.cache
def _own_folders() -> tuple[tuple[str, ...], str, str]:
    """Return Keepstep's directories, the system's temporary one, and the working directory at the first call."""
    own = [os.path.dirname(os.environ.get(name, "")) for name in ("KEEPSTEP_SOCKET", "KEEPSTEP_PAGE")]
    if run_dir := os.environ.get("KEEPSTEP_RUN_DIR"):
        own += [f"{run_dir}/logs", f"{run_dir}/reports", f"{run_dir}/faults"]
    return tuple(map(os.path.realpath, filter(None, own))), temporary_folder(), os.getcwd()


def temporary_folder() -> str:
    """Return tempfile's directory, inside a patch. `gettempdir` would create a file while it holds its lock."""
    return os.path.realpath(os.fsdecode(tempfile.tempdir or os.environ.get("TMPDIR") or "/tmp"))


def caches_of_job(start_directory: str) -> tuple[str, ...]:
    """Return the libraries' caches, without creating a file to find the temporary directory."""
    return _caches(os.environ.get("TMPDIR", "/tmp"), start_directory)


def _caches(temporary: str, start_directory: str) -> tuple[str, ...]:
    values = tuple(os.environ.get(name, "") for name in (*_BASE_VARIABLES, *_CACHE_VARIABLES))
    return _find_caches(values, temporary, start_directory, len(paths.mounts().used))


@functools.lru_cache(maxsize=4)
def _find_caches(
    values: tuple[str, ...], temporary: str, start_directory: str, _used_mounts: int
) -> tuple[str, ...]:
    """Return canonical paths, except on a file server that is not in use. `_used_mounts` outdates the result."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        user = f"uid_{os.getuid()}"
    inductor = f"{temporary}/torchinductor_{user}"
    home, cache, hugging_face, torch, *named = values
    home = home or os.path.expanduser("~")
    cache = cache or f"{home}/.cache"
    hugging_face = hugging_face or f"{cache}/huggingface"
    folders = [f"{hugging_face}/{name}" for name in ("hub", "datasets", "modules", "xet")]
    folders += [f"{torch or cache + '/torch'}/hub", f"{cache}/torch/kernels", f"{cache}/torch_extensions"]
    folders += [f"{home}/.triton", f"{home}/.nv", inductor, *filter(None, named)]
    folders += [f"{cache}/vllm", f"{home}/.cache/flashinfer", f"{home}/.deep_gemm"]
    spelled = (os.path.abspath(os.path.expanduser(folder)) for folder in folders)
    canonical = (paths.mounts().resolve(folder) or folder for folder in spelled)
    return tuple(folder for folder in canonical if not paths.within(start_directory, folder))


def _system_temporary() -> str:
    """Return tempfile's directory without fixing its choice: the script may still set TMPDIR."""
    chosen = tempfile.tempdir
    try:
        return tempfile.gettempdir()
    finally:
        tempfile.tempdir = chosen


def _is_removed(descriptor: int) -> bool:
    """Check twice, because a container's overlay may keep the link count."""
    try:
        return not os.fstat(descriptor).st_nlink or posix.readlink(f"/proc/self/fd/{descriptor}").endswith(
            " (deleted)"
        )
    except OSError:
        return False


def _choose_folder(sockets: str, segments: str) -> str:
    """Return the socket directory, unless its disk has filled up and shared memory has room."""
    with contextlib.suppress(OSError):
        os.mkdir(sockets, 0o700)  # the agent may not have noticed a cleanup yet
    return with_room_first([sockets, segments])[0]


def _make_scratch(base: str) -> tuple[str, int]:
    """Create a directory that is locked for as long as its process lives."""
    token = secrets.token_hex(4)
    unlocked, scratch = f"{base}/.{_PREFIX}{token}", f"{base}/{_PREFIX}{token}"
    os.mkdir(unlocked, 0o700)
    lock = os.open(f"{unlocked}/lock", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(lock, fcntl.LOCK_EX)
    os.rename(unlocked, scratch)
    return scratch, lock


def _sweep(base: str) -> None:
    """Remove the scratch space of spares and drills that have exited."""
    for name in os.listdir(base):
        if name.startswith(_PREFIX):
            with contextlib.suppress(OSError), open(f"{base}/{name}/lock", "r+b") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                _remove_scratch(f"{base}/{name}")


def _remove_scratch(scratch: str) -> None:
    with contextlib.suppress(OSError):
        paths.remove_tree(f"{scratch}/data")
    with contextlib.suppress(OSError):
        posix.unlink(f"{scratch}/lock")
        posix.rmdir(scratch)
