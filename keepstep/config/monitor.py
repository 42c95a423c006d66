"""The options of `keepstep monitor`."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from pathlib import Path

from keepstep.config.addresses import Endpoint, is_loopback
from keepstep.config.auth import Credentials, missing_token_error, resolve_controller, resolve_credentials
from keepstep.config.options import make_job_name, short_host
from keepstep.config.probed_networks import select_networks
from keepstep.config.settings import resolve
from keepstep.errors import UsageError
from keepstep.ledger.rundir import DEFAULT_PARENT
from keepstep.monitor.network.paths.topology import read_topology

_COLLECTOR_ONLY = ("bind", "log_dir", "net_topology", "net_window", "open_metrics")


@dataclass(frozen=True, slots=True, kw_only=True)
class ProberOptions:
    """This host's prober. `selection` is the value of --net-address."""

    host: str
    selection: str | None
    traffic_class: int | None
    first_port: int
    trust: Credentials


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectorOptions:
    """The collector of a standalone monitor. If `window_s` is None, it chooses the window."""

    bind: Endpoint
    run_dir: Path
    topology_path: Path | None
    window_s: float | None
    open_metrics: bool


def resolve_monitor_options(
    given: Mapping[str, str | None], environ: MutableMapping[str, str], directory: Path
) -> tuple[ProberOptions, CollectorOptions | Endpoint]:
    """Return the prober's options, and those of the collector to run or to join. Raises UsageError."""
    settings = resolve(given, environ, directory)
    collector: CollectorOptions | Endpoint
    if given.get("join") is not None:
        for key in _COLLECTOR_ONLY:
            if given.get(key) is not None:
                raise UsageError(f"--{key.replace('_', '-')} belongs on the collector: remove it or --join")
        collector, trust = resolve_controller(given, settings, environ)
    else:
        trust = resolve_credentials(given, settings, environ)
        # The environment and the settings file hold a job's address and directory, which are not shared.
        bind = settings["bind"] if given.get("bind") else Endpoint("127.0.0.1", 0)
        run_dir = settings["log_dir"] if given.get("log_dir") else DEFAULT_PARENT / make_job_name("monitor")
        if trust.token is None and not (is_loopback(bind.host) or bind.host == "localhost"):
            raise missing_token_error(f"a listener on {bind.host}")
        token_file: Path | None = settings["token_file"]
        if token_file is not None and token_file.resolve() == (run_dir / "token").resolve():
            raise UsageError(f"--token-file {token_file} would be removed on exit: choose another --log-dir")
        if settings["net_topology"] is not None:
            read_topology(settings["net_topology"])
        collector = CollectorOptions(
            bind=bind,
            run_dir=run_dir,
            topology_path=settings["net_topology"],
            window_s=settings["net_window"],
            open_metrics=settings["open_metrics"],
        )
    if settings["net_address"] is not None:
        select_networks(settings["net_address"])
    prober = ProberOptions(
        host=settings["node"] or short_host().partition(".")[0] or "unknown",
        selection=settings["net_address"],
        traffic_class=settings["net_traffic_class"],
        first_port=settings["net_port"],
        trust=trust,
    )
    return prober, collector
