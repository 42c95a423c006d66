"""The `keepstep monitor` command."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any

from keepstep.cli.declaration import Option, command


def _option(name: str, metavar: str, description: str, default: str = "") -> Any:
    text = f"{description} [default: {default}]" if default else description
    return Option(name, metavar=metavar, help=text)


@command()
def monitor(
    *,
    join: Annotated[str | None, _option("--join", "URL", "Address of the collector, as HOST:PORT or a URL. Without it, this host is the collector.")] = None,
    bind: Annotated[str | None, _option("--bind", "HOST:PORT", "Address on which the collector listens.", "a free port on 127.0.0.1")] = None,
    node: Annotated[str | None, _option("--node", "NAME", "Name of this host, unique within the fleet and as in the topology file.", "the short host name")] = None,
    net_address: Annotated[str | None, _option("--net-address", "ADDR", "Networks to probe: a comma-separated list of this host's interfaces, subnets or addresses.", "the collector's network, and those of gloo and NCCL")] = None,
    net_traffic_class: Annotated[str | None, _option("--net-traffic-class", "N", "Traffic class of the probes: 4 times the DSCP, plus the ECN bits.", "NCCL_IB_TC on RDMA ports, otherwise 0")] = None,
    net_port: Annotated[str | None, _option("--net-port", "PORT", "First of this host's 16 UDP ports; 0 picks free ports.", "0")] = None,
    net_topology: Annotated[str | None, _option("--net-topology", "FILE", "Switches and links: the output of ibnetdiscover, Slurm's topology.conf, or a Keepstep topology file.", "inferred from traced paths")] = None,
    net_window: Annotated[str | None, _option("--net-window", "DURATION", "Length of one measurement window.", "2s, or longer for large fleets")] = None,
    log_dir: Annotated[str | None, _option("--log-dir", "DIR", "The collector's run directory, which holds its address and last results.", "keepstep-runs/monitor-TIME")] = None,
    open_metrics: Annotated[bool, Option("--open-metrics", help="Let processes on this machine read /metrics without a token.")] = False,
    token_file: Annotated[str | None, _option("--token-file", "FILE", "File with the token, which all hosts share. Required unless the collector listens on loopback.")] = None,
    tls_cert: Annotated[str | None, _option("--tls-cert", "FILE", "This host's certificate (PEM). Enables TLS; requires --tls-key and --tls-ca.")] = None,
    tls_key: Annotated[str | None, _option("--tls-key", "FILE", "Private key (PEM) for --tls-cert.")] = None,
    tls_ca: Annotated[str | None, _option("--tls-ca", "FILE", "Certificate (PEM) of the authority that signed all hosts' certificates.")] = None,
) -> None:  # fmt: skip
    """Monitor the network and clocks of a fleet, without a job.

    Run it with --bind on one host, which collects the results, and with --join on every other host. It
    runs until it is stopped and needs no root. Read the results with `keepstep net`.
    """
    from keepstep.config.monitor import CollectorOptions, resolve_monitor_options

    given = {
        "join": join,
        "bind": bind,
        "node": node,
        "net_address": net_address,
        "net_traffic_class": net_traffic_class,
        "net_port": net_port,
        "net_topology": net_topology,
        "net_window": net_window,
        "log_dir": log_dir,
        "open_metrics": "yes" if open_metrics else None,
        "token_file": token_file,
        "tls_cert": tls_cert,
        "tls_key": tls_key,
        "tls_ca": tls_ca,
    }
    prober, collector = resolve_monitor_options(given, os.environ, Path.cwd())
    if isinstance(collector, CollectorOptions):
        from keepstep.launcher.monitor.collector import run_collector

        run_collector(prober, collector)
    else:
        from keepstep.launcher.monitor.member import run_member

        run_member(prober, collector)
