"""Every integration fits its library, and none keeps a script from training if it does not."""

import subprocess
import sys

from keepstep.transparent.integrations import catalog
from tests.stacks.checks import MARKS, SCRIPTS
from tests.support.lanes import ROOT

pytestmark = MARKS


def test_script_trains_with_each_target_removed(monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    done = subprocess.run(
        [sys.executable, SCRIPTS / "broken_targets.py"], capture_output=True, text=True, timeout=500
    )
    adapters = [adapter for integration in catalog.built_in() for adapter in integration.adapters]
    targets = ["nothing", *(target for adapter in adapters for target in adapter.qualified_targets())]
    assert done.stdout.splitlines()[-len(targets) :] == [f"{target} True" for target in targets], done.stderr


def test_tested_versions_are_those_that_the_tests_have():
    for integration in catalog.built_in():
        if integration.tested and (version := integration.installed_version()):
            assert integration.is_tested(version), f"{integration.name} {version}"
