"""An agent labels its node with the NVLink domain that nvidia-smi reports."""

import asyncio
from pathlib import Path

import pytest

from keepstep.agent import nvlink
from tests.support.nvidia_smi import CLUSTER, GPU, INACTIVE, LINKS, fabric, install_nvidia_smi


def labels():
    return asyncio.run(nvlink.nvlink_labels())


@pytest.mark.parametrize(
    ("links", "details", "expected"),
    [
        (GPU + LINKS, fabric(CLUSTER, "7"), {"nvlink": f"{CLUSTER}.7"}),
        (GPU + LINKS, fabric(CLUSTER.upper(), "0").replace("\n", "\r\n"), {"nvlink": f"{CLUSTER}.0"}),
        (GPU + LINKS, fabric("00000000-0000-0000-0000-000000000000", "0"), {}),
        (GPU + LINKS, fabric("N/A", "N/A"), {}),
        (GPU + LINKS, "", {}),
        (GPU + INACTIVE + GPU + LINKS, "", {}),
        (GPU + "\t Link 0: <inactive>\n", "", {}),
        (GPU + INACTIVE, "", {"nvlink": "none"}),
        (GPU + GPU, "", {"nvlink": "none"}),
        ("", "", {}),
    ],
)
def test_label_says_only_what_is_known(tmp_path, monkeypatch, caplog, links, details, expected):
    monkeypatch.setenv("PATH", install_nvidia_smi(tmp_path, links=links, details=details))
    assert labels() == expected
    assert not caplog.text


def test_machine_without_the_driver_gets_no_label_and_no_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert labels() == {}
    assert not caplog.text


@pytest.mark.parametrize("is_installed", [False, True])
def test_denied_start_is_reported_only_if_the_program_exists(tmp_path, monkeypatch, caplog, is_installed):
    # An entry of PATH that the user may not enter gives the same error as this one. But root may enter any.
    create = Path.touch if is_installed else Path.mkdir
    create(tmp_path / "nvidia-smi")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert labels() == {}
    assert ("Permission denied" in caplog.text) == is_installed


@pytest.mark.parametrize(
    ("command", "reason"), [("exit 9", "exited with 9"), ("exec sleep 60", "did not answer")]
)
def test_failed_query_is_reported_with_the_fix(tmp_path, monkeypatch, caplog, command, reason):
    monkeypatch.setattr(nvlink, "QUERY_TIMEOUT_S", 3.0 if "exit" in command else 0.2)
    monkeypatch.setenv("PATH", install_nvidia_smi(tmp_path, links=GPU, first_command=command))
    assert labels() == {}
    assert reason in caplog.text and "--labels nvlink=NAME" in caplog.text
