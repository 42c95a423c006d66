"""The units in deploy/systemd and the settings in their guide are valid."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from keepstep.cli.main import app
from keepstep.config import settings
from keepstep.core.timeouts import DRAIN, Workload
from tests.support.needs import needs

ROOT = Path(__file__).resolve().parents[3]
UNITS = sorted((ROOT / "deploy" / "systemd").glob("*.service"))
PROGRAM = "/opt/keepstep/bin/keepstep"
GUIDE = ROOT / "docs" / "deployment" / "systemd.md"


def test_each_daemon_has_a_unit() -> None:
    assert [unit.name for unit in UNITS] == [
        "keepstep-agent@.service",
        "keepstep-controller@.service",
        "keepstep-monitor.service",
    ]


@needs("systemd", shutil.which("systemd-analyze"), "no systemd-analyze here")
@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_systemd_accepts_the_unit(unit: Path, tmp_path: Path) -> None:
    text = unit.read_text()
    assert PROGRAM in text
    copy = tmp_path / unit.name
    copy.write_text(text.replace(PROGRAM, "/bin/true"))  # the program must exist
    command = ["systemd-analyze", "verify", "--man=no", str(copy)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    ours = [line for line in done.stderr.splitlines() if "keepstep" in line]  # not the machine's own units
    assert done.returncode == 0 and not ours, done.stderr


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_unit_uses_existing_flags(unit: Path) -> None:
    text = unit.read_text()
    [line] = [line for line in text.splitlines() if line.startswith("ExecStart=")]
    command = line.partition(PROGRAM)[2].split()
    help_text = CliRunner().invoke(app, [command[0], "--help"]).output
    for flag in re.findall(r"--[a-z-]+", line):
        assert flag in help_text, flag


@pytest.mark.parametrize("daemon", ["agent", "controller"])
def test_stop_allows_for_the_drain_or_save_of_a_large_job(daemon: str, tmp_path: Path) -> None:
    defaults = settings.resolve({}, {}, tmp_path)
    large_job = Workload(step_s=10, state_bytes=40 * 10**9, startup_s=300)
    needed_s = max(DRAIN.timeout_s(large_job), large_job.step_s + defaults["checkpoint_timeout"])
    text = (ROOT / "deploy" / "systemd" / f"keepstep-{daemon}@.service").read_text()
    [minutes] = re.findall(r"^TimeoutStopSec=(\d+)min$", text, re.M)
    assert int(minutes) * 60 > needed_s


def settings_shown(name: str) -> dict[str, str]:
    """Return the variables of a settings file in the guide."""
    [lines] = re.findall(rf"```\n# /etc/keepstep/{name}\n(.+?)```", GUIDE.read_text(), re.S)
    return dict(line.split("=", 1) for line in lines.splitlines())


def test_documented_settings_are_valid_and_spares_have_slots(tmp_path: Path) -> None:
    job, node = settings_shown("gpt.env"), settings_shown("node.env")
    named = {name for name in (*job, *node) if name.startswith("KEEPSTEP_")}
    assert named <= {setting.variable for setting in settings.SETTINGS}
    found = settings.resolve({}, {**job, **node}, tmp_path)
    assert found["spare_node"] and found["labels"].keys() == {"rack"}
    assert found["slots"] == found["nproc_per_node"] == found["spares"], "the fifth node holds all spares"
    agent = (ROOT / "deploy" / "systemd" / "keepstep-agent@.service").read_text()
    files = re.findall(r"^EnvironmentFile=(.+)$", agent, re.M)
    assert files == ["/etc/keepstep/%i.env", "-/etc/keepstep/node.env"], (
        "the node's file is optional and takes precedence"
    )
