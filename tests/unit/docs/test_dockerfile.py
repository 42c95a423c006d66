"""The Dockerfile agrees with the package and the manifests. No test builds the image."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]
DEPLOY = ROOT / "deploy" / "kubernetes"
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


def instructions(name: str) -> list[str]:
    return re.findall(rf"^{name} (.*)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)


def test_copies_everything_that_the_build_reads() -> None:
    copied = {source for line in instructions("COPY") for source in line.split()[:-1]}
    project, data_files = PYPROJECT["project"], PYPROJECT["tool"]["setuptools"]["data-files"]
    needed = {"pyproject.toml", "setup.py", "constraints.txt", "keepstep"}
    needed |= {project["readme"], *project["license-files"]}
    assert copied == needed | {Path(glob).parts[0] for globs in data_files.values() for glob in globs}
    assert all((ROOT / source).exists() for source in copied)


def test_python_version_and_extras_exist() -> None:
    project = PYPROJECT["project"]
    assert instructions("FROM") == [f"python:{(ROOT / '.python-version').read_text().strip()}-slim"]
    [extras] = re.findall(r'pip install .*"\.\[(.*)\]"', "\n".join(instructions("RUN")))
    assert set(extras.split(",")) <= project["optional-dependencies"].keys()


def test_user_is_that_of_the_manifests() -> None:
    manifests = "".join(path.read_text() for path in DEPLOY.glob("*.yaml"))
    [uid] = set(re.findall(r"runAsUser: (\d+)", manifests))
    assert uid != "0" and instructions("USER") == [f"{uid}:{uid}"]


def test_installs_the_verbs_library_and_its_providers() -> None:
    assert {"libibverbs1", "ibverbs-providers"} <= set(instructions("RUN")[0].split())
