"""Jobs recover for an ordinary user, with an old kernel and an old build of Python, and with paths that the locale cannot decode."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import JobSpec
from tests.environments.recovery import ROOT, assert_recovers
from tests.support.old_kernel import on_old_kernel

ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
# conda-forge's Python 3.12.3 lacks these, among others.
BUILT_FOR_OLD_GLIBC = """
import mmap, os, resource, time
for name in "MADV_HUGEPAGE O_PATH O_TMPFILE SEEK_DATA SEEK_HOLE prlimit CLOCK_BOOTTIME".split():
    for module in (mmap, os, resource, time):
        vars(module).pop(name, None)
"""


@pytest.mark.integration
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("mode", "name", "locale", "options"),
    [
        pytest.param("transparent", "café".encode(), ASCII_LOCALE, (), id="transparent-ascii"),
        pytest.param(
            "model-aware", b"caf\xe9", {"LC_ALL": "C.UTF-8"}, ("--preload", "torch"), id="model-aware-latin1"
        ),
    ],
)
def test_job_recovers(
    mode: str, name: bytes, locale: dict[str, str], options: tuple[str, ...], tmp_path: Path
) -> None:
    folder = tmp_path / os.fsdecode(name)
    folder.mkdir()
    site = tmp_path / "site"
    site.mkdir()
    (site / "sitecustomize.py").write_text(BUILT_FOR_OLD_GLIBC)
    assert_recovers(
        mode,
        folder,
        options=(*options, "--checkpoint-dir", "checkpoints", "--checkpoint-every", "70steps"),
        arguments=[folder.name],
        environment=locale | {"PYTHONPATH": f"{site}:{ROOT}"},
        wrap=on_old_kernel,
    )
    assert list(folder.glob("checkpoints/step-*/manifest.json"))


@pytest.mark.parametrize("text", ["caf\udcc3\udca9", "caf\udce9", "café", "\\udce9", "\0e9"])
def test_paths_and_arguments_reach_an_agent_unchanged(text: str) -> None:
    checkpoints = CheckpointSpec(directory=text, run="0f5026", every_s=1, every_steps=0, keep=1, timeout_s=1)
    spec = JobSpec(
        job="job",
        script=text,
        args=(text,),
        world_size=1,
        working_dir=text,
        env={"A": text},
        checkpoints=checkpoints,
    )
    assert decode(encode(spec)) == spec


def test_doctor_only_warns_without_pidfds() -> None:
    code = "import json; from keepstep.tools.doctor.host import *; c = process_watching(); print(json.dumps([c.outcome, c.found]))"
    output = subprocess.check_output(on_old_kernel([sys.executable, "-c", code]), cwd=ROOT, timeout=60)
    outcome, found = json.loads(output)
    assert outcome == "warning" and "polled" in found
