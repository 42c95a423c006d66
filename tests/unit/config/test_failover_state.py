"""The failover state reproduces the job's options on another node."""

from __future__ import annotations

import dataclasses
import errno
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.agent.control.failover import ENTRIES_FILE, FAILOVER_STATE_FILE
from keepstep.config.failover_state import read_failover_state
from keepstep.config.options import RunOptions, resolve_run_options
from keepstep.errors import UsageError
from keepstep.launcher import failover, successor
from keepstep.launcher.head import _open_existing_run, _spec
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger, LedgerEntry, restore

# Options that are specific to a machine, or secret. `job_named` is always true after a failover.
MACHINE_SPECIFIC = {
    "run_dir",
    "bind",
    "endpoint",
    "trust",
    "node",
    "node_rank",
    "job_named",
    "inferred_flags",
    "failover_state",
}
MACHINE_SPECIFIC |= {"checkpoints", "min_nodes"}  # excluded by observe mode, and tested separately
MACHINE_SPECIFIC |= {"rank_inferred", "reusable_name", "env"}  # `env` is restored from the job's spec
MACHINE_SPECIFIC |= {"origin"}  # restored from the ledger


def options_of(folder: Path) -> RunOptions:
    (folder / "policy.toml").write_text(
        'dry_run = true\nspares_per_hour = 7\n[[rule]]\nname = "own"\naction = "drain"\nkind = "xid"\n'
    )
    (folder / "fabric.conf").write_text("SwitchName=leaf0 Nodes=node[0-2]\n")
    given = {
        "net_monitor": "yes",
        "net_window": "3s",
        "net_topology": str(folder / "fabric.conf"),
        "nnodes": "3",
        "nproc_per_node": "2",
        "spares": "5",
        "replace_unit": "node",
        "mode": "observe",
        "spare_timeout": "7",
        "exclusions_dir": "excluded",
        "spare_check": "8",
        "spare_memory": "9GiB",
        "fill_grace": "10",
        "slurm_borrow": "low",
        "slurm_partition": "p",
        "shutdown_timeout": "11",
        "max_restarts": "12",
        "hang_timeout": "14min",
        "replica_check_steps": "15",
        "timeouts": "members=30min,switch=90",
        "state_transport": "tcp",
        "redundancy": "off",
        "signals_to_handle": "SIGALRM",
        "takeover_timeout": "13",
        "record_limit": "1MiB",
        "record_ack": "0.5",
        "preload": "torch",
        "tee": "3",
        "redirects": "1",
        "open_metrics": "yes",
        "dashboard": "off",
        "webhook": "https://example.org/hook",
        "no_transparent": "yes",
        "require_protection": "yes",
        "drill_interval": "16min",
        "on_nan": "retry",
        "job": "big",
        "policy": str(folder / "policy.toml"),
        "log_dir": str(folder / "run"),
    }
    return resolve_run_options(
        given,
        script="train.py",
        args=("--lr", "1"),
        launch="script",
        both=False,
        environ={"KEEPSTEP_JOB_TOKEN": "a-token-of-these-tests"},
        directory=folder,
        controller_only=True,
    )


def test_every_job_option_survives_failover(tmp_path: Path) -> None:
    options = options_of(tmp_path)
    default = resolve_run_options(
        {},
        script="x",
        args=(),
        launch="module",
        both=False,
        environ={},
        directory=tmp_path,
        controller_only=True,
    )
    place = tmp_path / "there"
    place.mkdir()
    token = place / "token"
    token.touch(mode=0o600)
    token.write_text("a-token-of-these-tests")
    succession = failover.failover_config(options, _spec(options), (), 29400)
    assert succession is not None
    left = {
        "kit": succession.kit,
        "seat": "b",
        "term": 2,
        "seats": ["(controller)", "a", "b"],
    }
    (place / FAILOVER_STATE_FILE).write_text(
        json.dumps({**left, "advertise": "127.0.0.1", "gone_since_s": 1.0})
    )
    (tmp_path / "fabric.conf").unlink()
    found = successor._options(read_failover_state(place), place)
    for field in dataclasses.fields(RunOptions):
        if field.name not in MACHINE_SPECIFIC:
            mine, theirs = getattr(options, field.name), getattr(found, field.name)
            assert theirs == mine != getattr(default, field.name), field.name


def test_missing_or_invalid_failover_state_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="has no usable failover state"):
        read_failover_state(tmp_path)
    (tmp_path / FAILOVER_STATE_FILE).write_text('{"kit": 3}')
    with pytest.raises(UsageError, match="has no usable failover state"):
        read_failover_state(tmp_path)


def test_ledger_restored_from_entries_has_the_same_head(tmp_path: Path) -> None:
    for name in ("one", "other"):
        (tmp_path / name).mkdir()
    with Ledger(tmp_path / "one" / "ledger.sqlite") as one:
        lines = [json.dumps(dataclasses.astuple(one.append("note", {"n": n}))) for n in range(3)]
        head = one.head
    restore(tmp_path / "other" / "ledger.sqlite", [LedgerEntry(*json.loads(line)) for line in lines])
    with Ledger(tmp_path / "other" / "ledger.sqlite") as other:
        assert other.head == head and other.verify().flaw is None
        other.append("note", {"n": 3})
        assert other.verify().entries == 4
    assert ENTRIES_FILE.endswith("jsonl")


def test_stored_settings_keep_their_released_format(tmp_path: Path) -> None:
    assert options_of(tmp_path).failover_settings == {
        "nnodes": "3", "nproc_per_node": "2", "spares": "5", "replace_unit": "node", "mode": "observe",
        "spare_timeout": "7.0", "spare_check": "8.0", "spare_memory": "9663676416", "fill_grace": "10.0",
        "slurm_borrow": "low", "slurm_partition": "p", "shutdown_timeout": "11.0", "max_restarts": "12",
        "hang_timeout": "840.0", "replica_check_steps": "15", "timeouts": "members=1800.0,switch=90.0",
        "state_transport": "tcp", "signals_to_handle": "SIGALRM", "takeover_timeout": "13.0",
        "record_limit": "1048576", "record_ack": "0.5", "preload": "torch", "tee": "3", "redirects": "1",
        "open_metrics": "yes", "webhook": "https://example.org/hook",
        "no_transparent": "yes", "require_protection": "yes", "drill_interval": "960.0",
        "net_monitor": "yes", "net_window": "3.0", "redundancy": "off", "dashboard": "off",
        "exclusions_dir": str(tmp_path / "excluded"), "on_nan": "retry",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("operation", "error"), [("create", errno.EDQUOT), ("fsync", errno.ENOSPC), ("read", errno.EIO)]
)
def test_successor_waits_for_its_storage(tmp_path, file_server, monkeypatch, operation, error) -> None:
    options = options_of(tmp_path)
    kit = failover.failover_config(options, _spec(options), (), 0).kit
    state = {"kit": kit, "seat": "b", "term": 2, "seats": ["b"], "advertise": "127.0.0.1", "gone_since_s": 1}
    (file_server.root / FAILOVER_STATE_FILE).write_text(json.dumps(state))
    (file_server.root / "token").write_text("a-token-of-these-tests")
    with Ledger(tmp_path / "ledger.sqlite") as ledger:
        entry = ledger.append("job", {})
    (file_server.root / ENTRIES_FILE).write_text(json.dumps(dataclasses.astuple(entry)))

    def launch(options: RunOptions, warnings: object) -> int:
        resumed = _open_existing_run(options, RunDirectory(options.run_dir))
        resumed.ledger.close()
        assert (resumed.entries, resumed.token) == ((entry,), "a-token-of-these-tests")
        return 7

    node = file_server.mount("node", fixed_mode=0o644)
    node.fail([operation], error)
    monkeypatch.setattr(successor, "launch", launch)
    monkeypatch.setattr(successor, "time", SimpleNamespace(sleep=lambda _: node.resume()))
    assert successor.run_successor(node.path) == 7
