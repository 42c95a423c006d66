"""Precedence and validation of settings."""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path

import pytest

from keepstep.config import options
from keepstep.config.settings import SETTINGS, resolve
from keepstep.core.state.job_config import JobConfig
from keepstep.errors import UsageError
from keepstep.launcher import head as launch
from keepstep.wire.messages import JobSpec


def resolved(
    tmp_path: Path, given: dict[str, str] | None = None, environ: dict[str, str] | None = None
) -> dict:
    return resolve(given or {}, environ or {}, tmp_path)


def test_precedence_is_flag_environment_file_default(tmp_path: Path) -> None:
    assert resolved(tmp_path)["spares"] == 0
    (tmp_path / "keepstep.toml").write_text("[run]\nspares = 1\nlog-dir = 'from-file'\n")
    assert resolved(tmp_path)["spares"] == 1
    assert resolved(tmp_path)["log_dir"] == Path("from-file")
    assert resolved(tmp_path, {}, {"KEEPSTEP_SPARES": "2"})["spares"] == 2
    assert resolved(tmp_path, {"spares": "3"}, {"KEEPSTEP_SPARES": "2"})["spares"] == 3


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.name)
def test_every_setting_can_come_from_each_source(tmp_path: Path, setting) -> None:  # type: ignore[no-untyped-def]
    text = {
        "mode": "observe",
        "record-limit": "1MiB",
        "labels": "rack=r1",
        "timeouts": "vote=5min",
        "on-nan": "retry",
        "state-transport": "tcp",
        "spare-node": "yes",
        "share-gpus": "yes",
        "open-metrics": "yes",
        "net-monitor": "yes",
        "no-transparent": "yes",
        "resume-with-changes": "yes",
        "require-protection": "yes",
        "webhook": "https://example.org/hook",
        "replace-unit": "node",
        "sources": "host,kernel",
        "drain-signal": "usr1",
        "signals-to-handle": "SIGTERM,usr1",
        "numa-binding": "node",
        "preload": "torch",
        "redundancy": "off",
        "checkpoint-every": "5steps",
        "checkpoint-keep": "4",
    }.get(setting.name, "3")
    values = [
        resolved(tmp_path, {setting.key: text})[setting.key],
        resolved(tmp_path, {}, {setting.variable: text})[setting.key],
    ]
    (tmp_path / "keepstep.toml").write_text(f"[run]\n{setting.name} = '{text}'\n")
    values.append(resolved(tmp_path)[setting.key])
    assert values[0] == values[1] == values[2] != setting.default


@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("nproc_per_node", "0", "--nproc-per-node must be 1 or more, not 0"),
        ("nproc_per_node", "many", "--nproc-per-node must be a whole number, not 'many' (or cpu, gpu, auto)"),
        ("spares", "-1", "--spares must be 0 or more, not -1"),
        ("spares", "1.5", "--spares must be a whole number, not '1.5'"),
        ("slots", "0", "--slots must be 1 or more, not 0"),
        ("drain_signal", "KILL", "--drain-signal must be TERM, INT, HUP, QUIT, USR1 or USR2, not 'KILL'"),
        (
            "preload",
            "torch;os",
            "--preload must be names of Python modules, such as torch,transformers, not 'torch;os'",
        ),
        ("mode", "dry", "--mode must be run or observe, not 'dry'"),
        ("spare_timeout", "-5", "--spare-timeout must be a duration such as 90s, 10min"),
        ("spare_timeout", "nan", "--spare-timeout must be a duration such as 90s, 10min"),
        ("spare_timeout", "soon", "--spare-timeout must be a duration such as 90s, 10min"),
        ("controller_port", "65536", "--controller-port must be 65535 or less, not 65536"),
        ("max_restarts", "-1", "--max-restarts must be 0 or more, not -1"),
        ("record_limit", "1KiB", "--record-limit must be between 4KiB and 8MiB, not 1KiB"),
        ("record_limit", "-4MiB", "--record-limit must be a size such as 4MiB, not '-4MiB'"),
        ("tee", "4", "--tee must be 0, 1, 2 or 3, or pairs such as 0:1,1:3, not '4'"),
        ("redirects", "0:1,2", "--redirects must be 0, 1, 2 or 3, or pairs"),
        ("webhook", "example.org", "--webhook must be an http:// or https:// address, not 'example.org'"),
        ("webhook", "https://me:pw@example.org", "--webhook must not contain a user name or password"),
        ("metrics_port", "65536", "--metrics-port must be 65535 or less, not 65536"),
        ("log_dir", " ", "--log-dir must name a directory"),
        ("job", "../x", "--job must be 1 to 64 letters"),
        ("job", ".x", "--job must not begin with a dot"),
        ("job", "x" * 65, "--job must be 1 to 64 letters"),
    ],
)
def test_invalid_value_error_names_the_flag(tmp_path: Path, key: str, text: str, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        resolved(tmp_path, {key: text})
    assert str(caught.value).startswith(message) and "\n" not in str(caught.value)


def test_invalid_value_error_names_the_variable_or_file(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"^KEEPSTEP_SPARES must be 0 or more, not -1$"):
        resolved(tmp_path, {}, {"KEEPSTEP_SPARES": "-1"})
    (tmp_path / "keepstep.toml").write_text("[run]\nspares = -2\n")
    with pytest.raises(UsageError, match=r"keepstep.toml: spares must be 0 or more, not -2$"):
        resolved(tmp_path)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[run]\nspears = 1\n", "unknown setting spears"),
        ("run = 3\n", "run must be a table"),
        ("[run\n", "is not valid TOML"),
        ("[run]\nspares = [1]\n", "spares must be a whole number"),
    ],
)
def test_invalid_settings_file_gives_one_line_error(tmp_path: Path, content: str, message: str) -> None:
    (tmp_path / "keepstep.toml").write_text(content)
    with pytest.raises(UsageError, match=message) as caught:
        resolved(tmp_path)
    assert "\n" not in str(caught.value)


def test_explicit_settings_file_must_exist(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="there is no configuration file"):
        resolve({}, {"KEEPSTEP_CONFIG": str(tmp_path / "none.toml")}, tmp_path)


def test_job_name_is_not_inherited_from_a_worker_environment(tmp_path: Path) -> None:
    assert resolved(tmp_path, {}, {"KEEPSTEP_JOB": "outer", "KEEPSTEP_SLOT": "4"})["job"] is None


def test_sizes_rank_keywords_and_streams_are_parsed(tmp_path: Path) -> None:
    for text, value in (("65536", 65536), ("64KiB", 65536), ("64k", 65536), ("2 MB", 2 << 20)):
        assert resolved(tmp_path, {"record_limit": text})["record_limit"] == value
    assert resolved(tmp_path, {"nproc_per_node": "cpu"})["nproc_per_node"] == len(os.sched_getaffinity(0))
    assert resolved(tmp_path, {"tee": "0:1,2:3"})["tee"] == "0:1,2:3"


def test_spare_self_test_defaults_to_hourly(tmp_path: Path) -> None:
    (tmp_path / "t.py").write_text("")
    resolved_options = options.resolve_run_options(
        {}, script=str(tmp_path / "t.py"), args=(), launch="script", both=False, environ={}, directory=tmp_path
    )  # fmt: skip
    assert launch._machine_config(resolved_options).spare_check_s == 3600


def test_peer_port_and_record_ack_reach_the_options(tmp_path: Path) -> None:
    (tmp_path / "t.py").write_text("")
    given = {"peer_port": "29401", "record_ack": "1.5"}
    resolved_options = options.resolve_run_options(
        given, script=str(tmp_path / "t.py"), args=(), launch="script", both=False, environ={}, directory=tmp_path
    )  # fmt: skip
    assert resolved_options.node is not None and resolved_options.node.peer_port == 29401
    assert launch._spec(resolved_options).record_ack_s == 1.5
    environ = {"KEEPSTEP_JOB_TOKEN": "a-token-of-the-tests", "KEEPSTEP_PEER_PORT": "29402"}
    node, _ = options.resolve_agent_options({"join": "node0"}, environ=environ, directory=tmp_path)
    assert node.peer_port == 29402


def test_defaults_of_lower_layers_match_the_settings(tmp_path: Path) -> None:
    """`JobSpec` and `JobConfig` cannot import the settings, so they repeat some defaults."""
    resolved_options = options.resolve_run_options(
        {}, script="t", args=(), launch="module", both=False, environ={}, directory=tmp_path, controller_only=True
    )  # fmt: skip
    spec, config = launch._spec(resolved_options), launch._machine_config(resolved_options)
    default_spec = JobSpec(job=spec.job, script="t", args=(), world_size=1)
    derived = ("launch", "ranks_per_node", "working_dir", "env", "judged_above")
    assert spec == dataclasses.replace(default_spec, **{name: getattr(spec, name) for name in derived})
    for name in ("spares", "spare_timeout_s", "spare_check_s", "spare_memory_bytes", "nodes", "replace_unit"):
        assert getattr(config, name) == getattr(JobConfig(world_size=1), name), name
