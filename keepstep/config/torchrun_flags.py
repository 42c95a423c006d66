"""torchrun's flags that are not Keepstep settings: their PET_ variables, and what they export to workers.

A flag without effect is reported in one line, and the job starts.
"""

from __future__ import annotations

import random
import signal
import socket
from collections.abc import Iterable, Mapping

from keepstep.config.parsers import integer, yes_or_no
from keepstep.core.launch import VIRTUAL_RANK_VARIABLE
from keepstep.errors import UsageError

# Ignored flags, each with the reason shown in its warning.
WITHOUT_EFFECT: Mapping[str, str] = {
    "rdzv_backend": "ranks rendezvous through the agent's own store",
    "rdzv_conf": "ranks rendezvous through the agent's own store",
    "monitor_interval": "worker exits are detected immediately, without polling",
    "start_method": "every worker is a separate process",
    "event_log_handler": "events are kept in the ledger",
    "logs_specs": "use --log-dir, --tee and --redirects",
    "duplicate_stdout_filters": "filter the files under the run directory's logs/",
    "duplicate_stderr_filters": "filter the files under the run directory's logs/",
    "log_line_prefix_template": "the prefix of a rank's lines is fixed",
    "exit_barrier_timeout": "the controller ends the job when all ranks have exited",
    "print_completion": "it describes torchrun's command line",
}

# Rendezvous flags, which a single-node job ignores.
FOR_SEVERAL_NODES: Mapping[str, str] = {
    "rdzv_endpoint": "the job has one node",
    "master_addr": "the job has one node",
    "local_addr": "the workers of a single node connect over 127.0.0.1",
}

SWITCHES = ("standalone", "module", "no_python", "run_path", "virtual_local_rank")
VALUES = (
    *WITHOUT_EFFECT,
    "rdzv_id",
    "role",
    "master_addr",
    "master_port",
    "local_addr",
    "local_ranks_filter",
)
# Below the ephemeral range, so that no outgoing connection takes the port before rank 0 listens on it.
MASTER_PORTS = range(20_000, 29_000)


def with_environment(given: Mapping[str, str | None], environ: Mapping[str, str]) -> dict[str, str | None]:
    """Return `given` with missing flags filled in from PET_ variables. Raises UsageError."""
    merged = dict(given)
    for key in (*SWITCHES, *VALUES):
        name = f"PET_{key.upper()}"
        if merged.get(key) is None and (text := environ.get(name)):
            try:
                merged[key] = text if key in VALUES or yes_or_no(text) else None
            except ValueError as error:
                raise UsageError(f"{name} {error}") from None
    return merged


def exported(
    given: Mapping[str, str | None],
    *,
    job: str,
    max_restarts: int | None,
    signals: Iterable[signal.Signals],
    controller_port: int,
) -> dict[str, str]:
    """Return the environment variables that the flags set for workers. Raises UsageError."""
    try:
        port = integer(0, 65_535)(given.get("master_port") or "0")
    except ValueError as error:
        raise UsageError(f"--master-port {error}") from None
    found = {
        "MASTER_ADDR": "127.0.0.1",  # agents replace it with the address of rank 0's node
        "MASTER_PORT": str(_free_port(controller_port) if port in (0, controller_port) else port),
        "ROLE_NAME": given.get("role") or "default",
        "TORCHELASTIC_RUN_ID": given.get("rdzv_id") or job,
        "TORCHELASTIC_MAX_RESTARTS": str(max_restarts or 0),
        "TORCHELASTIC_SIGNALS_TO_HANDLE": ",".join(one.name for one in signals),
    }
    if given.get("virtual_local_rank") is not None:
        found[VIRTUAL_RANK_VARIABLE] = "1"
    return found


def _free_port(reserved: int) -> int:
    for port in random.SystemRandom().sample(MASTER_PORTS, 100):
        with socket.socket() as probe:
            try:
                probe.bind(("", port))
            except OSError:
                continue
        if port != reserved:
            return port
    raise UsageError("found no free port for MASTER_PORT: choose one with --master-port")


def check(given: Mapping[str, str | None], *, several_nodes: bool = False) -> list[str]:
    """Return a warning for each flag that has no effect."""
    ignored = {**WITHOUT_EFFECT, **({} if several_nodes else FOR_SEVERAL_NODES)}
    return [
        f"{_flag(key)} has no effect: {why}" for key, why in ignored.items() if given.get(key) is not None
    ]


def ranks_filter(text: str | None) -> frozenset[int] | None:
    """Parse --local-ranks-filter into the slots whose output is shown. None means all."""
    if not text:
        return None
    parts = text.split(",")
    if not all(part.strip().isdecimal() for part in parts):
        raise UsageError(f"--local-ranks-filter must be numbers such as 0,2, not {text!r}")
    return frozenset(int(part) for part in parts)


def _flag(key: str) -> str:
    return "--" + key.replace("_", "-")
