"""`make venv` can install its pins on every supported Python, and not only on that of CI."""

import re
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from tests.support.lanes import ROOT

LINES = (ROOT / "constraints.txt").read_text().splitlines()
PINS = [Requirement(line) for line in LINES if not line.startswith("#")]


@pytest.mark.parametrize("python", ["3.11.0", "3.12.0", "3.13.0", "3.14.0", "3.15.0"])
def test_pinned_packages_accept_the_first_release_of_each_python(python):
    """Distributions keep early releases for years, as Debian 12 does with 3.11.2."""
    pins = [pin for pin in PINS if not pin.marker or pin.marker.evaluate({"python_full_version": python})]
    assert sorted(pin.name for pin in pins) == sorted({pin.name for pin in PINS})
    required = {
        package.name: package.metadata.get("Requires-Python", "")
        for pin in pins
        for package in metadata.distributions(name=pin.name)
        if package.version in pin.specifier
    }
    assert required
    assert {name: bounds for name, bounds in required.items() if python not in SpecifierSet(bounds)} == {}


def test_makefile_leaves_pins_to_the_requirements_files():
    """An environment is installed again when its requirements file changes, and would miss a pin in the Makefile."""
    assert re.findall(r"\b[a-z][\w-]*==?\d+\.\d\S*", (ROOT / "Makefile").read_text()) == []
