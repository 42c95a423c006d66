"""A PyTorch that Keepstep does not work with never stops a script's training."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_UNPROTECTED
from tests.torch_versions.jobs import MODES, SCRIPTS, describe
from tests.transparent.harness import run_baseline, run_protected

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

HERE = Path(__file__).parent
ALTERED_PATH = os.pathsep.join([str(HERE / "altered"), str(HERE.parents[1])])
SELF_TEST = "running a short self-test"


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    return run_baseline(tmp_path_factory.mktemp("baseline"), describe("transparent")).files()


def run(folder, mode, alterations, *options, exit_code=0, faults=()):
    """Run with default flags and new interpreters. Return the console's text and the files of weights."""
    variables = {
        **os.environ,
        "PYTHONPATH": ALTERED_PATH,
        "TEST_ALTERATIONS": alterations,
        "XDG_CACHE_HOME": str(folder / "cache"),
        "KEEPSTEP_FAULTS": json.dumps(faults),
        "GLOO_SOCKET_IFNAME": "lo",
    }
    for name in ("TEST_PREFORK_SOCKET", "KEEPSTEP_PRELOAD"):
        variables.pop(name, None)
    command = [sys.executable, "-m", "keepstep", "run", "--nproc-per-node", "2", "--spares", "1", *options]
    done = subprocess.run(
        [*command, str(SCRIPTS / f"{mode}.py"), "ddp", "gloo"],
        cwd=folder,
        env=variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=280,
    )
    assert done.returncode == exit_code, done.stdout
    assert "the script failed" not in done.stdout and "Traceback" not in done.stdout, done.stdout
    return done.stdout, {path.name: path.read_bytes() for path in folder.glob("weights-*")}


def count_self_tests(folder):
    return sum(
        log.read_text().count(SELF_TEST) for log in folder.glob("keepstep-runs/*-*/logs/worker-*.stderr")
    )


@pytest.mark.parametrize("mode", MODES)
def test_untested_release_is_protected_after_one_self_test(tmp_path, weights, mode):
    console, files = run(tmp_path, mode, "version", faults=["rank=1,step=9,at=backward"])
    assert files == weights and "1 incident" in console and "unprotected" not in console, console
    assert count_self_tests(tmp_path) == 1
    run(tmp_path, mode, "version", "--require-protection")
    assert count_self_tests(tmp_path) == 1


@pytest.mark.parametrize(
    ("mode", "alterations", "reason"),
    [
        ("transparent", "version groups", "failed Keepstep's self-test"),
        ("model_aware", "version groups", "failed Keepstep's self-test"),
        ("transparent", "groups", "_new_process_group_helper has changed"),
        ("model_aware", "groups", "_new_process_group_helper has changed"),
        ("transparent", "subgroup-of-rank-1", "_new_process_group_helper has changed"),
        ("model_aware", "subgroup-of-rank-1", "_new_process_group_helper has changed"),
        ("transparent", "connections", "_set_default_timeout has changed"),
        ("transparent", "storages", "_storage_id is missing"),
        ("transparent", "last-patches", "cannot be patched"),
        ("transparent", "hooks-of-rank-1", "_update_process_group is missing"),
    ],
)
def test_script_trains_as_under_torchrun_with_one_notice(tmp_path, weights, mode, alterations, reason):
    console, files = run(tmp_path, mode, alterations)
    [notice] = [line for line in console.splitlines() if "runs unprotected" in line]
    assert reason in notice and "did not finish" not in notice and files == weights, console
    assert not list(tmp_path.glob("cache/keepstep/*")), "a failure must not outlast its job"


@pytest.mark.parametrize(
    ("mode", "alterations"), [("transparent", "groups"), ("model_aware", "version groups")]
)
def test_required_protection_refuses_instead(tmp_path, mode, alterations):
    console, files = run(tmp_path, mode, alterations, "--require-protection", exit_code=EXIT_UNPROTECTED)
    assert "_new_process_group_helper has changed" in console and not files, console


def test_ranks_on_several_nodes_restart_unprotected(tmp_path, weights):
    variables = {"PYTHONPATH": ALTERED_PATH, "TEST_ALTERATIONS": "subgroup-of-rank-1"}
    job = describe(
        "transparent", nodes=2, preload=None, environment=variables, checkpoints=tmp_path / "checkpoints"
    )
    outcome = run_protected(tmp_path, job)
    assert outcome.exit_code == 0 and outcome.files() == weights, outcome.describe()
    assert outcome.console.count("runs unprotected") == 1 and not outcome.leftovers, outcome.describe()
