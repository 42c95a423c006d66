"""A copy of the files that build and load the native libraries, which a test may damage."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from keepstep.native.libraries import LIBRARIES, PACKAGE, NativeLibrary
from tests.support.native_code import NEED
from tests.support.needs import skip_or_fail

_WHY_UNUSABLE = """
import sys
from keepstep.native.libraries import LIBRARIES, why_unusable
print(*(why_unusable(library) or "" for library in LIBRARIES if library.name == sys.argv[1]), end="")
"""


@dataclass(frozen=True)
class PackageCopy:
    root: Path

    def path(self, original: Path) -> Path:
        return self.root / original.relative_to(PACKAGE.parent)

    def python(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run Python without site-packages, as bare as the environment of a build."""
        return subprocess.run(
            [sys.executable, "-S", *arguments],
            cwd=self.root,
            env={"PATH": os.environ["PATH"]} | variables,
            capture_output=True,
            text=True,
            timeout=110,
        )

    def build(self, **variables: str) -> subprocess.CompletedProcess[str]:
        return self.python("-m", "keepstep.native.build", **variables)

    def why_unusable(self, library: NativeLibrary) -> str | None:
        done = self.python("-c", _WHY_UNUSABLE, library.name)
        assert done.returncode == 0, done.stderr
        return done.stdout or None


@pytest.fixture
def unbuilt(tmp_path: Path) -> PackageCopy:
    """The sources alone, on a machine that can build them."""
    if not all(library.path.exists() for library in LIBRARIES):
        skip_or_fail(NEED, "needs a C compiler and Python's headers")
    copy = PackageCopy(tmp_path / "copy")
    files = [PACKAGE / "__init__.py", PACKAGE / "worker/process/native.py", *PACKAGE.glob("native/*.py")]
    for file in (*files, *(source for library in LIBRARIES for source in library.source_files())):
        copy.path(file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy.path(file))
    return copy


@pytest.fixture
def built(unbuilt: PackageCopy) -> PackageCopy:
    for library in LIBRARIES:
        shutil.copy(library.path, unbuilt.path(library.path))
    return unbuilt


@pytest.fixture(params=LIBRARIES, ids=lambda library: library.name)
def library(request: pytest.FixtureRequest) -> NativeLibrary:
    return request.param
