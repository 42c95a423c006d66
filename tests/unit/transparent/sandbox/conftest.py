"""A job's directories, and processes that run code in a sandbox there."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import textwrap
import time
from pathlib import Path

import pytest

from tests.support.users import as_user, give_to_user

ROOT = Path(__file__).resolve().parents[4]
PRELUDE = """
import errno, glob, os, shutil, subprocess, sys, tempfile, threading, time
from pathlib import Path
from keepstep.transparent import sandbox
BASE = Path(os.environ["BASE"])

def fails(error, function, *args):
    try:
        function(*args)
    except error:
        return True
    return False

def job(command):
    '''Have the test run a shell command outside the sandbox.'''
    print("JOB " + command, flush=True)
    input()
"""


class Site:
    """`cwd` is the working directory. `home`, `tmp` and `other` are also the job's."""

    def __init__(self, base: Path, mechanism: str, user: bool) -> None:
        self.base, self.mechanism, self.user = base, mechanism, user
        self.cwd = base / "cwd"
        for name in ("cwd", "home", "tmp", "other", "sockets", "run"):
            (base / name).mkdir()

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.cwd / name).parent.mkdir(parents=True, exist_ok=True)
            (self.cwd / name).write_text(text)

    def files(self) -> dict[str, object]:
        paths = (path for name in ("cwd", "home", "tmp", "other") for path in (self.base / name).rglob("*"))
        return {
            os.path.relpath(path, self.cwd): (path.lstat().st_mode, path.is_file() and path.read_bytes())
            for path in paths
        }

    def run(self, code: str, *, own: bool = True, **variables: str) -> str:
        """Run `code`, which must succeed, and return its standard error."""
        if not (self.base / "segments").exists():  # the job starts now
            time.sleep(0.02)  # file times are coarse
            (self.base / "segments").mkdir()
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "BASE": str(self.base),
            "HOME": str(self.base / "home"),
            "TMPDIR": str(self.base / "tmp"),
            "KEEPSTEP_SOCKET": str(self.base / "sockets/agent"),
            "KEEPSTEP_PAGE": str(self.base / "segments/worker-1"),
            "KEEPSTEP_RUN_DIR": str(self.base / "run"),
            "KEEPSTEP_SANDBOX": self.mechanism,
        } | variables
        command = [sys.executable, "-c", PRELUDE + textwrap.dedent(code)]
        if self.user:
            command = as_user(command)
            if own:
                give_to_user(self.base)
        with tempfile.TemporaryFile("w+") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors, "text": True}
            with subprocess.Popen(command, cwd=self.cwd, env=environment, **pipes) as process:
                for line in process.stdout:
                    if line.startswith("JOB "):
                        subprocess.run(line[4:], shell=True, cwd=self.cwd, check=True, timeout=30)
                        if self.user and own:
                            give_to_user(self.base)
                        print(file=process.stdin, flush=True)
            errors.seek(0)
            output = errors.read()
        assert process.returncode == 0, output
        return output


# An ordinary user has the harder case. Tests that need root select it themselves. "redirect" is without the hooks
# in the C library, as after an installation without a compiler.
AS_ROOT = [pytest.param(mechanism, marks=pytest.mark.extended) for mechanism in ("auto", "redirect")]


@pytest.fixture(params=["auto-user", "redirect-user", *AS_ROOT])
def site(request):
    mechanism, _, user = request.param.partition("-")
    if not user and os.geteuid() != 0:
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as base:  # other users cannot enter tmp_path
        yield Site(Path(base), mechanism, bool(user))
