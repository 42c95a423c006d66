"""Environments for `make test-wheel`, installed without constraints. They share one copy of the newest PyTorch.

Nothing in this folder imports Keepstep or uses tests/prefork. The files' names keep them out of `make test`.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from tests.support.users import share_bytecode
from tests.wheel.installation import (
    ENVIRONMENT,
    ROOT,
    TIMEOUT_S,
    Installation,
    bounded_requirements,
    uv,
)


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("wheel")
    folder.chmod(0o755)  # the commands run as an ordinary user
    yield folder
    for large in (*folder.glob("*/venv"), folder / "source"):
        shutil.rmtree(large, ignore_errors=True)


@pytest.fixture(scope="session")
def repository(workspace: Path) -> Path:
    """A git repository with the working tree. In the checkout, setuptools would pack stale files from build/."""
    source = workspace / "source"
    ignored = shutil.ignore_patterns(".*", "build", "*.egg-info", "*.so", "__pycache__", "keepstep-runs")
    shutil.copytree(ROOT, source, ignore=ignored)
    shutil.copy(ROOT / ".gitignore", source)
    # Ignore the user's hooks and signing keys, and variables that name another repository.
    environment = {"PATH": os.environ["PATH"]}
    for line in ("init -q", "add .", "-c user.name=test -c user.email=test@example.com commit -q -m test"):
        subprocess.run(["git", *line.split()], cwd=source, env=environment, check=True, timeout=TIMEOUT_S)
    return source


@pytest.fixture(scope="session")
def no_compiler(workspace: Path) -> dict[str, str]:
    """The variables of a machine that has git, but no compiler."""
    programs = workspace / "programs"
    programs.mkdir()
    for name in ("git", "git-upload-pack"):
        (programs / name).symlink_to(shutil.which(name) or name)
    return {name: value for name, value in ENVIRONMENT.items() if name != "CC"} | {"PATH": str(programs)}


@pytest.fixture(scope="session")
def sdist(workspace: Path, repository: Path) -> Path:
    uv("build", "--sdist", "--out-dir", workspace, repository)
    return next(workspace.glob("keepstep-*.tar.gz"))


@pytest.fixture(scope="session")
def wheel(pytorch: Installation, sdist: Path) -> Path:
    return build_wheel(pytorch, sdist, "wheel", ENVIRONMENT)


@pytest.fixture(scope="session")
def pytorch(workspace: Path) -> Installation:
    """An environment with only the newest PyTorch and pip."""
    installation = Installation.create(workspace / "pytorch")
    uv("pip", "install", "--no-cache", "--python", installation.folder / "venv", "torch", "pip")
    share_bytecode(installation.site_packages)
    write_inputs(installation.folder)
    return installation


@pytest.fixture(scope="session")
def newest(pytorch: Installation, wheel: Path, no_compiler: dict[str, str]) -> Installation:
    """The wheel without extras, with the versions that pip selects. Only its build had a compiler."""
    return install_with_pip(pytorch, "newest", str(wheel), no_compiler)


@pytest.fixture(scope="session")
def wheel_without_compiler(pytorch: Installation, sdist: Path, no_compiler: dict[str, str]) -> Installation:
    wheel = build_wheel(pytorch, sdist, "wheel-without-libraries", no_compiler)
    return install_with_pip(pytorch, "wheel-without-compiler", str(wheel), no_compiler)


@pytest.fixture(scope="session")
def from_git(pytorch: Installation, repository: Path) -> Installation:
    return install_with_pip(pytorch, "from-git", f"git+{repository.as_uri()}", ENVIRONMENT)


@pytest.fixture(scope="session")
def git_without_compiler(
    pytorch: Installation, repository: Path, no_compiler: dict[str, str]
) -> Installation:
    return install_with_pip(pytorch, "git-without-compiler", f"git+{repository.as_uri()}", no_compiler)


@pytest.fixture(scope="session")
def sdist_without_compiler(pytorch: Installation, sdist: Path, no_compiler: dict[str, str]) -> Installation:
    return install_with_pip(pytorch, "sdist-without-compiler", str(sdist), no_compiler)


@pytest.fixture(scope="session")
def lowest(pytorch: Installation, wheel: Path) -> Installation:
    """The wheel and the extras of its commands, with the lowest versions that have wheels for this Python."""
    installation = create_with_pytorch(pytorch, "lowest")
    install = ("pip", "install", "--python", installation.folder / "venv")
    requirements = [str(requirement) for requirement in bounded_requirements()]
    uv(*install, "--resolution=lowest-direct", "--only-binary=:all:", *requirements)
    uv(*install, "--no-deps", wheel)
    share_bytecode(installation.site_packages)
    return installation


def build_wheel(pytorch: Installation, sdist: Path, name: str, environment: Mapping[str, str]) -> Path:
    """Build for the Python of the installations, which the wheel's name and extension are tied to."""
    folder = pytorch.folder.with_name(name)
    uv("build", "--wheel", "--python", pytorch.python, "--out-dir", folder, sdist, environment=environment)
    return next(folder.glob("keepstep-*.whl"))


def create_with_pytorch(pytorch: Installation, name: str) -> Installation:
    installation = Installation.create(pytorch.folder.with_name(name))
    (installation.site_packages / "pytorch.pth").write_text(f"{pytorch.site_packages}\n")
    write_inputs(installation.folder)
    return installation


def install_with_pip(
    pytorch: Installation, name: str, source: str, environment: Mapping[str, str]
) -> Installation:
    installation = create_with_pytorch(pytorch, name)
    installation.pip_install("-q", "--no-compile", source, environment=environment)
    share_bytecode(installation.site_packages)
    assert installation.versions().keys().isdisjoint(pytorch.versions()), "pip has replaced a package"
    return installation


def write_inputs(folder: Path) -> None:
    """Write the quick start of both modes, shortened to two epochs, and a token."""
    script = re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / "README.md").read_text(encoding="utf-8"))[0]
    assert "range(12)" in script
    (folder / "unmodified.py").write_text(script.replace("range(12)", "range(2)"))
    # `prove` runs a script four times, and needs no time for a kill from outside.
    assert "8192, 16, 64" in script
    (folder / "short_sequences.py").write_text(script.replace("8192, 16, 64", "8192, 2, 64"))
    script = (ROOT / "examples" / "model_aware.py").read_text(encoding="utf-8")
    assert "epochs=50)" in script
    (folder / "train.py").write_text(script.replace("epochs=50)", "epochs=2)"))
    (folder / "job.token").touch(0o600)
    (folder / "job.token").write_text(secrets.token_urlsafe(32))
