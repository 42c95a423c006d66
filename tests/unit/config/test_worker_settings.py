"""Worker settings on their way from the command line to a worker's `Welcome`."""

import dataclasses
from unittest.mock import MagicMock

import pytest

from keepstep.agent.config import AgentConfig
from keepstep.agent.worker_service import WorkerService
from keepstep.config.options import resolve_run_options
from keepstep.core.worker.settings import WORKER_DEFAULTS, WorkerSettings
from keepstep.launcher.head import _spec
from keepstep.wire.codec import decode, encode

# For each field: a flag, its text and the value that the worker must get.
CASES = {
    "mode": ("mode", "observe", "observe"),
    "record_bytes": ("record_limit", "1MiB", 1 << 20),
    "record_ack_s": ("record_ack", "1.5", 1.5),
    "replica_check_steps": ("replica_check_steps", "15", 15),
    "drill_interval_s": ("drill_interval", "2min", 120.0),
    "hang_timeout_s": ("hang_timeout", "90s", 90.0),
    "timeouts": ("timeouts", "vote=5min", {"vote": 300.0}),
    "state_transport": ("state_transport", "tcp", "tcp"),
    "on_nan": ("on_nan", "retry", "retry"),
    "redundancy": ("redundancy", "off", "off"),
}


def received(folder, **given):
    """Return the settings that a worker decodes in a job with these flags."""
    options = resolve_run_options(
        given, script="t", args=(), launch="module", both=False, environ={}, directory=folder, controller_only=True
    )  # fmt: skip
    config = AgentConfig(
        controller_url="ws://127.0.0.1:1/agent", token="t", node="n", slots=1, run_dir=folder
    )
    node = MagicMock()
    node.get().world_size = 1
    service = WorkerService(
        "127.0.0.1", node, node, node, send=MagicMock(), on_hello=MagicMock(), keep_inputs=MagicMock()
    )
    service.spec = config.apply_overrides(decode(encode(_spec(options))))
    link = MagicMock()
    service.connected(link)
    return WorkerSettings(**decode(encode(link.send.call_args_list[0].args[0])).worker_settings())


def test_omitted_flags_give_the_defaults(tmp_path):
    assert received(tmp_path) == WORKER_DEFAULTS


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(WorkerSettings)])
def test_setting_reaches_the_worker(tmp_path, name):
    if name == "checkpoints":
        checkpoints = received(tmp_path, checkpoint_dir="saves", checkpoint_keep="7").checkpoints
        assert (checkpoints.directory, checkpoints.keep) == (str(tmp_path / "saves"), 7)
    else:
        flag, text, value = CASES[name]
        assert value != getattr(WORKER_DEFAULTS, name)
        assert received(tmp_path, **{flag: text}) == dataclasses.replace(WORKER_DEFAULTS, **{name: value})
