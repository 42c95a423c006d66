"""Installing the wheel changes no package of a training environment."""

from __future__ import annotations

import re
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from packaging.version import Version

from tests.wheel.installation import (
    Installation,
    bounded_requirements,
    uv,
)

# Without a lower bound, the resolver may fall back to an early release that requires nothing.
FRAMEWORKS = ("llamafactory>=0.9.5", "axolotl>=0.19", "ai2-olmo-core>=3", "vllm>=0.36")
EXTRAS = "demo,examples,gpu,signatures"

pytestmark = pytest.mark.timeout(1800)


def resolve(*requirements: str) -> set[str]:
    """Return the exact versions that an installation would select."""
    options = ("--python-version=3.12", "--no-header", "--no-annotate")
    return set(uv("pip", "compile", *options, "-", stdin="\n".join(requirements)).splitlines())


@pytest.fixture(scope="module")
def resolved_alone() -> dict[str, Future[set[str]]]:
    """Each framework's versions. The resolver mostly waits for the index, so all run at once."""
    with ThreadPoolExecutor(len(FRAMEWORKS)) as pool:
        return {framework: pool.submit(resolve, framework) for framework in FRAMEWORKS}


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_framework_keeps_its_versions(
    sdist: Path, resolved_alone: dict[str, Future[set[str]]], framework: str
) -> None:
    """The wheel would fit only the Python that has built it."""
    alone = resolved_alone[framework].result()
    assert alone < resolve(*sorted(alone), f"keepstep[{EXTRAS}] @ {sdist.as_uri()}")


@pytest.mark.parametrize("version", ["2.15.0a0+abc.nv26.10", "2.4.1+cu121", "3.0.0.dev20280101"])
def test_pip_keeps_any_pytorch(
    newest: Installation, pytorch: Installation, wheel: Path, tmp_path: Path, version: str
) -> None:
    installation = Installation.create(tmp_path)
    stand_in = installation.site_packages / f"torch-{version}.dist-info"
    stand_in.mkdir()
    (stand_in / "METADATA").write_text(f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n")
    (installation.site_packages / "others.pth").write_text(
        f"{newest.site_packages}\n{pytorch.site_packages}\n"
    )
    output = installation.pip_install("--dry-run", str(wheel))
    assert re.search(rf"already satisfied: torch .*\({re.escape(version)}\)", output)
    assert not re.search(r"Would install.* torch-", output)


def test_requirements_have_only_lower_bounds() -> None:
    for requirement in bounded_requirements():
        assert [bound.operator for bound in requirement.specifier] == [">="], requirement


def test_lowest_environment_has_the_lower_bounds(lowest: Installation) -> None:
    if not lowest.run("python --version").startswith("Python 3.11."):
        pytest.skip("some of the lowest versions have wheels only for Python 3.11")
    versions = lowest.versions()
    for requirement in bounded_requirements():
        [bound] = requirement.specifier
        assert versions[requirement.name] == Version(bound.version), requirement
