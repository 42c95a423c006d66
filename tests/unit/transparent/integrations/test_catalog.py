"""The list of integrations is complete and true, and loads before the script."""

import subprocess
import sys

import pytest

from keepstep.tools.doctor.integrations import integration_checks
from keepstep.transparent.integrations import catalog

SCRIPT = """
import sys
before = set(sys.modules)
from keepstep.transparent import notices
from keepstep.transparent.integrations import catalog

catalog.watch()
packages = {name.partition(".")[0] for name in sys.modules.keys() - before}
print(sorted(packages - sys.stdlib_module_names - {"__mp_main__", "_missing_stdlib_info"}), notices.take_unsent())
"""


@pytest.mark.slow
def test_all_integrations_load_without_their_libraries():
    assert (
        subprocess.check_output([sys.executable, "-c", SCRIPT], text=True, timeout=100) == "['keepstep'] []\n"
    )


@pytest.mark.slow
def test_doctor_names_the_installed_libraries_and_counts_the_others():
    text = "\n".join(check.found for check in integration_checks())
    versions = {item.name: item.installed_version() for item in catalog.built_in() if item.distributions}
    for name, version in versions.items():
        assert not version or f"{name} {version} is" in text
    absent = list(versions.values()).count(None)
    assert text.endswith(f"\n{absent} other supported libraries are not installed")
