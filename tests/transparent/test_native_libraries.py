"""A job moves between nodes that can load Keepstep's native libraries and nodes that cannot."""

import os
import shutil

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from keepstep.native.libraries import LIBRARIES, PACKAGE
from tests.support.native_code import NEED
from tests.support.needs import needs
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.test_checkpoints import resolutions

pytestmark = [
    pytest.mark.timeout(900),
    needs(NEED, all(library.path.exists() for library in LIBRARIES), "needs a C compiler"),
]


def test_checkpoints_resume_with_and_without_the_libraries(tmp_path):
    installed = tmp_path / "installed"
    shutil.copytree(PACKAGE, installed / "keepstep")
    paths = os.pathsep.join([str(installed), str(PACKAGE.parent), os.environ["PYTHONPATH"]])
    job = JobDescription(
        "epochs.py",
        ["--epochs", "3"],
        preload=None,
        options=("--checkpoint-every", "1steps"),
        environment={"PYTHONPATH": paths, "KEEPSTEP_EXTENSION": "auto"},
        checkpoints=tmp_path / "checkpoints",
    )

    def require_glibc(prefix):
        for library in LIBRARIES:
            copy = installed / library.path.relative_to(PACKAGE.parent)
            copy.write_bytes(library.path.read_bytes().replace(b"GLIBC_2", prefix))

    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(6, saved=True)])
    require_glibc(b"GLIBC_9")
    second = run_protected(tmp_path / "second", job, [Kill(11), Stop(14, saved=True)], after=first)
    require_glibc(b"GLIBC_2")
    third = run_protected(tmp_path / "third", job, [Kill(19)], after=first)

    assert_continues(baseline, first, second, third)
    assert resolutions(second) == resolutions(third) == [("rebuilt", 0)]
    assert [len(status_of(RunDirectory(run.run_dir))["notices"]) for run in (first, second, third)] == [
        0,
        2,
        0,
    ]
    console = " ".join(second.console.split())
    assert [console.count(library.loss) for library in LIBRARIES] == [1, 1], second.console
    assert "has changed" not in second.console + third.console
