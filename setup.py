"""Compile Keepstep's native libraries during the installation. All other settings are in pyproject.toml."""

from __future__ import annotations

import sys
from pathlib import Path

from setuptools import Distribution, setup
from setuptools.command.build_ext import build_ext

sys.path.insert(0, str(Path(__file__).resolve().parent))

from keepstep.native.build import compile_library
from keepstep.native.libraries import LIBRARIES, PACKAGE


class NativeDistribution(Distribution):
    """Runs `build_ext`, and tags the wheel with the platform and the Python version."""

    def has_ext_modules(self) -> bool:
        return True


class BuildNative(build_ext):
    """Builds each library that can be built. Keepstep works without them, so a failure only warns."""

    def run(self) -> None:
        package = PACKAGE if self.inplace else Path(self.build_lib, "keepstep")
        for library in LIBRARIES:
            try:
                compile_library(library, package / library.path.relative_to(PACKAGE))
            except OSError as error:
                self.warn(f"Keepstep is installed without its {library.name}: {error}")


setup(distclass=NativeDistribution, cmdclass={"build_ext": BuildNative})
