"""The self-test that decides whether a PyTorch build that Keepstep was not tested with can be protected.

Each part runs in a child process, so that a crash or a hang cannot affect the script. One worker of a node runs it
while the others wait. A pass is kept in the user's cache directory. A failure may be temporary, so it counts only
for the present job. After an error of the storage, the next worker tries again.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import torch

from keepstep.core.failure_reports import SELF_TEST_FAILED
from keepstep.inputs.storage_errnos import FULL_ERRNOS, outage_pattern
from keepstep.system import private_files
from keepstep.system.mounts import MountGuard
from keepstep.system.paths import exists
from keepstep.worker.process import torch_internals

TIMEOUT_S = 240.0  # importing PyTorch from a shared file system can take minutes
_LOCK_POLL_S = 0.1
_MAX_REASON_CHARS = 400
_RUNNING_VARIABLE = "KEEPSTEP_IN_SELF_TEST"
# The test must not join the job around it, or take on its settings.
_JOB_VARIABLE_PREFIXES = ("KEEPSTEP_", "SLURM_", "PET_", "TORCHELASTIC_", "MASTER_", "RANK", "WORLD_SIZE")


class SelfTestPart(NamedTuple):
    """A module to run. If it fails, it prints SELF_TEST_FAILED and the reason, and exits with an error."""

    name: str
    arguments: tuple[str, ...]


TRANSPARENT_PART = SelfTestPart("transparent", ("keepstep.tools.self_test",))
MODEL_AWARE_PART = SelfTestPart("model-aware", ("keepstep.model_aware.torch_compat", "--self-test"))
NCCL_PART = SelfTestPart("nccl", ("keepstep.worker.groups.nccl_check",))


def why_self_test_fails(part: SelfTestPart) -> str | None:
    """Return why an untested PyTorch cannot be protected, or None if it can. Only a job's workers call this."""
    if torch_internals.is_tested() or _RUNNING_VARIABLE in os.environ:
        return None
    try:
        failure = _result(part)
    except OSError as error:
        failure = f"it could not run: {error}"
    if failure is None:
        return None
    return f"PyTorch {torch.__version__} is untested, and has failed Keepstep's self-test: {failure}"


def _result(part: SelfTestPart) -> str | None:
    passed = _pass_marker(part)
    if os.path.exists(passed):
        return None
    # This file is empty after a pass, which spares the node's other workers the test if the cache is read-only.
    in_job = Path(os.environ["KEEPSTEP_PAGE"]).with_name(f"self-test-{part.name}")
    with _locked(in_job.with_suffix(".lock")):
        if exists(in_job):
            return in_job.read_text(encoding="utf-8") or None
        failure = _why_part_fails(part)
        if not outage_pattern(*FULL_ERRNOS).search(failure or ""):
            try:
                private_files.write(in_job, failure or "")
            except OSError:
                in_job.unlink(missing_ok=True)  # an empty file would count as a pass
    if failure is None:
        with contextlib.suppress(OSError):
            private_files.make_users_directory(passed.parent)
            private_files.touch(passed)
    return failure


def _pass_marker(part: SelfTestPart) -> Path:
    """Return the file that says that this installation of Python, PyTorch and Keepstep has passed."""
    installation = [sys.version, torch.version.git_version]
    for package in (torch, sys.modules["keepstep"]):
        path = str(package.__file__)
        installation += [package.__version__, path, str(os.stat(path).st_mtime_ns)]
    digest = hashlib.sha256(repr(installation).encode()).hexdigest()[:16]
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    # Without a home directory the path stays relative, and would name a folder among the script's outputs.
    folder = MountGuard().resolve(os.path.join(os.sep, cache, "keepstep"))
    # The job may not use the home directory's server, but it does use Keepstep's installation.
    return Path(folder or Path(__file__).with_name("__pycache__"), f"self-test-{part.name}-{digest}")


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Hold a lock among this node's workers. Raises TimeoutError."""
    deadline_s = time.monotonic() + 2 * TIMEOUT_S
    with open(path, "wb", opener=private_files.opener) as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline_s:
                    raise TimeoutError("another worker has not finished it") from None
                time.sleep(_LOCK_POLL_S)
        yield


def _why_part_fails(part: SelfTestPart) -> str | None:
    """Return why `part` fails, or None if it passes."""
    notice = f"keepstep: PyTorch {torch.__version__} is untested: running a short self-test ({part.name})"
    print(notice, file=sys.stderr, flush=True)
    # A worker without a rank would wait for one if it read `os.environ` as a whole.
    inherited = {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.items()}
    environment = {
        name: value for name, value in inherited.items() if not name.startswith(_JOB_VARIABLE_PREFIXES)
    }
    environment[_RUNNING_VARIABLE] = "1"
    # With -P, the script's files cannot shadow a standard module.
    command = [sys.executable, "-P", "-m", *part.arguments]
    with (
        tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as output,
        subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        ) as child,
    ):
        try:
            status = child.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            child.kill()
            return f"it did not finish within {TIMEOUT_S:.0f} s"
        if status == 0:
            return None
        output.seek(0)
        lines = output.read().splitlines()
    reasons = (line.removeprefix(SELF_TEST_FAILED) for line in lines if line.startswith(SELF_TEST_FAILED))
    crash = ": ".join([f"it ended with status {status}", *lines[-1:]])
    return next(reasons, crash)[:_MAX_REASON_CHARS]
