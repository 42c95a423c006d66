"""Each usual type and its bound methods are restored in another process, or reported with a reason."""

import json
import os
import subprocess
import sys

import pytest

from keepstep.transparent.snapshot import rules
from keepstep.transparent.snapshot.kinds.classify import KINDS
from tests.unit.transparent.snapshot.running import ENVIRONMENT, PYTHONS, SCRIPTS

# Python 3.11 lacks the first, the next two describe nothing, "rule" counts by its rules, and the others need a script.
WITHOUT_SPECIMEN = {"_Batched", "_Unfinished", "problem", "rule", "stored", "variables"}
WITHOUT_SPECIMEN |= {"KeepOwn"}  # only for other libraries' types: see test_library_rules.py
WITHOUT_SPECIMEN |= {"block", "history"}  # these arise only over several captures: see test_histories.py


BUG_SIGNS = ("Report this to", "it cannot be captured (")


def run(python, lists, folder):
    """Return the result of each case by (list, case)."""
    command = [python, SCRIPTS / "enumeration.py", *lists, folder]
    environment = os.environ | ENVIRONMENT | {"PYTHONHASHSEED": "0"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr[-3000:]
    return {(name, case): result for name, case, result in map(json.loads, done.stdout.splitlines())}


def failures(python, lists, folder):
    """Return the cases that went wrong, and the kinds and rules that the cases have used."""
    recorded, restored = run(python, lists, folder), run(python, lists, folder)
    described, found = recorded.pop(("described", "")), []
    for (name, case), result in recorded.items():
        if "UNCOPYABLE" in name:
            if not result.get("problems") or any(sign in str(result) for sign in BUG_SIGNS):
                found.append(f"{case}: {result}")
        elif "outcome" not in result:
            found.append(f"{case}: {result!s:.400}")
        elif restored[name, case] != result:
            found.append(f"{case}: {restored[name, case]!s:.400} instead of {result!s:.200}")
    return found, described


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
def test_standard_types_are_restored_on_every_version(tmp_path, python):
    found, _ = failures(python, ["STANDARD", "UNCOPYABLE"], tmp_path)
    assert not found, "\n".join(found)


@pytest.mark.slow
def test_every_kind_and_rule_captures_or_lists_all_that_its_objects_refer_to(tmp_path):
    found, described = failures(
        sys.executable, ["STANDARD", "UNCOPYABLE", "NUMPY", "NUMPY_UNCOPYABLE"], tmp_path
    )
    assert not found, "\n".join(found)
    built_in = [
        cls for cls in map(type, rules._rules.values()) if cls.__module__.startswith(rules.__package__)
    ]
    # See tests/cuda/test_transparent.py for these.
    built_in = [cls for cls in built_in if not cls.__module__.endswith("cuda_rules")]
    assert {*KINDS, *(cls.__name__ for cls in built_in)} - set(described) <= WITHOUT_SPECIMEN
