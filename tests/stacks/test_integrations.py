"""Every integration fits its library, and none keeps a script from training if it does not."""

import subprocess
import sys

import pytest

from keepstep.transparent.integrations import catalog
from tests.stacks.checks import MARKS, SCRIPTS
from tests.support.lanes import ROOT

pytestmark = MARKS


@pytest.mark.parametrize("is_last", [True, False], ids=["last", "others"])
def test_script_trains_with_each_target_removed(monkeypatch, is_last):
    """An adapter that lacks only its last target is the most likely to be installed in part."""
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    adapters = [adapter for integration in catalog.built_in() for adapter in integration.adapters]
    by_adapter = [list(adapter.qualified_targets()) for adapter in adapters]
    last = {names[-1] for names in by_adapter if names}
    targets = [name for names in by_adapter for name in names if (name in last) == is_last]
    done = subprocess.run(
        [sys.executable, SCRIPTS / "broken_targets.py", *targets], capture_output=True, text=True, timeout=500
    )
    expected = [f"{target} True" for target in ("nothing", *targets)]
    assert targets and done.stdout.splitlines()[-len(expected) :] == expected, done.stderr


def test_tested_versions_are_those_that_the_tests_have():
    for integration in catalog.built_in():
        if integration.tested and (version := integration.installed_version()):
            assert integration.is_tested(version), f"{integration.name} {version}"
