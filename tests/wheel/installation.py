"""`Installation`, which runs commands in a new environment outside the checkout."""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import os
import re
import shlex
import socket
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.support.users import as_user, give_to_user, user_environment
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[2]
PYTHON = os.environ.get("WHEEL_PYTHON", sys.executable)
TIMEOUT_S = 400
INSTALL_TIMEOUT_S = 1200
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("PYTHON", "KEEPSTEP_", "UV_CONSTRAINT"))
}
ENVIRONMENT["PIP_CONSTRAINT"] = os.devnull  # also overrides the configuration files
ENVIRONMENT["OMP_NUM_THREADS"] = "1"  # the default depends on the ranks per node, and changes rounding


@dataclass
class Installation:
    """A working directory with an environment in `venv`."""

    folder: Path

    @classmethod
    def create(cls, folder: Path) -> Installation:
        """Make an empty environment, without even pip."""
        # The ordinary user sees only the interpreter's real folder. A link to it, as pyenv's, may be in a closed one.
        code = "import os, sys; print(os.path.realpath(sys.executable), end='')"
        python = subprocess.check_output([PYTHON, "-c", code], text=True, timeout=TIMEOUT_S)
        subprocess.run(
            [python, "-m", "venv", "--without-pip", folder / "venv"], check=True, timeout=TIMEOUT_S
        )
        return cls(folder)

    @property
    def site_packages(self) -> Path:
        return next(self.folder.glob("venv/lib/*/site-packages"))

    @property
    def python(self) -> Path:
        return self.folder / "venv/bin/python"

    def pip_install(self, *arguments: str, environment: Mapping[str, str] = ENVIRONMENT) -> str:
        """Run pip as the user who started pytest, whose settings name the package index."""
        command = [self.python, "-m", "pip", "install", *arguments]
        return subprocess.check_output(
            command, cwd=self.folder, env=environment, text=True, timeout=TIMEOUT_S
        )

    def versions(self) -> dict[str, Version]:
        """Return the packages that are installed in this environment itself."""
        found = importlib.metadata.distributions(path=[str(self.site_packages)])
        return {canonicalize_name(package.name): Version(package.version) for package in found}

    @contextlib.contextmanager
    def start(self, line: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
        """Start an installed command as an ordinary user."""
        program, *arguments = shlex.split(line)
        for path in (self.folder, *self.folder.iterdir()):
            with contextlib.suppress(FileNotFoundError):  # a running command may remove its files
                give_to_user(path, recursive=False)
        interpreter = self.python.resolve().parents[1]
        command = as_user([str(self.python.with_name(program)), *arguments], {str(interpreter): interpreter})
        environment = user_environment(ENVIRONMENT, self.folder)
        with subprocess.Popen(command, cwd=self.folder, env=environment, text=True, **options) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    kill_tree(process.pid)

    def run(self, line: str, exit_code: int = 0) -> str:
        with self.start(line, stdout=subprocess.PIPE) as process:
            output, _ = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == exit_code, f"{line}\n{output}"
        return output

    def losses(self, *run_dirs: str) -> dict[tuple[str, int], float]:
        lines = [
            (path.stem, json.loads(line))
            for run_dir in run_dirs
            for path in (self.folder / run_dir).glob("reports/rank-*.jsonl")
            for line in path.read_text().split("\n")[:-1]
        ]
        return {(rank, line["step"]): line["loss"] for rank, line in lines if "loss" in line}

    def wait_for_training(self, job: subprocess.Popen[str], run_dir: str) -> None:
        reports = self.folder / run_dir / "reports/rank-0.jsonl"
        wait_until(
            lambda: reports.exists() and re.search(r'"step": ?8\b', reports.read_text()),
            TIMEOUT_S,
            "step 8",
            poll_s=0.05,
            ended=lambda: job.poll() is not None,
        )

    def status(self, run_dir: str) -> Any:
        return json.loads(self.run(f"keepstep status {run_dir} --json"))

    def pid_of(self, run_dir: str, rank: int) -> int:
        return next(worker["pid"] for worker in self.status(run_dir)["workers"] if worker["rank"] == rank)

    def kill_rank(self, run_dir: str, rank: int) -> None:
        self.run(f"keepstep kill --run {run_dir} --rank {rank}")

    def assert_one_exact_recovery(self, run_dir: str) -> None:
        [incident] = json.loads(self.run(f"keepstep incidents --run {run_dir} --json"))
        assert (incident["resolution"], incident["steps_lost"], incident["bit_exact"]) == ("rebuilt", 0, True)


def kill_tree(pid: int) -> None:
    parent = psutil.Process(pid)
    for process in (parent, *parent.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def uv(*arguments: object, stdin: str = "", environment: Mapping[str, str] = ENVIRONMENT) -> str:
    """Run uv, which is many times faster than pip and can select the lowest versions."""
    command = [sys.executable, "-m", "uv", "--quiet", *map(str, arguments)]
    done = subprocess.run(
        command, input=stdin, env=environment, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def bounded_requirements() -> list[Requirement]:
    """Return everything that the commands can use, apart from PyTorch."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    lines = [line for line in project["dependencies"] if line != "torch"]
    for extra in ("demo", "gpu", "signatures"):
        lines += project["optional-dependencies"][extra]
    return [Requirement(line) for line in lines]


def free_endpoint() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"
