"""Build this node's health sources from its options."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path

from keepstep.config.health import SourceOptions
from keepstep.core.devices import visible_devices
from keepstep.monitor.gpus import GPUS
from keepstep.monitor.runner import SourceRunner
from keepstep.monitor.source import Place, Source
from keepstep.monitor.sources.host import HostSource
from keepstep.monitor.sources.infiniband import PORTS, InfinibandSource
from keepstep.monitor.sources.kernel import KMSG, KernelSource
from keepstep.monitor.sources.kubernetes import KubernetesSource
from keepstep.monitor.sources.nvml import NvmlSource
from keepstep.monitor.sources.prometheus import PrometheusSource
from keepstep.monitor.sources.slurm import SlurmSource
from keepstep.monitor.sources.spool import SpoolSource

# In the order of `config.SOURCES`.
SOURCE_CLASSES: Mapping[str, type[Source]] = {
    "host": HostSource,
    "kernel": KernelSource,
    "nvml": NvmlSource,
    "report": SpoolSource,
    "prometheus": PrometheusSource,
    "infiniband": InfinibandSource,
    "slurm": SlurmSource,
    "kubernetes": KubernetesSource,
}


def build_source_runner(
    options: SourceOptions, node: str, slots: int, run_dir: Path, log_line: Callable[[str, str], None]
) -> SourceRunner | None:
    """Return the health monitor for this node, or None if no source is selected."""
    place = Place(node, slots, visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES")))
    sources = [_source(name, options, place, run_dir) for name in options.names]
    if not sources:
        return None
    return SourceRunner(
        node, sources, log_line=log_line, asked=options.names if options.asked else (), place=place
    )


def drop_directory(run_dir: Path, node: str) -> Path:
    """Return the default directory for reports from a node's custom health checks."""
    return run_dir / "health" / node


def _source(name: str, options: SourceOptions, place: Place, run_dir: Path) -> Source:
    match name:
        case "host":
            return HostSource(place, (run_dir, Path("/dev/shm"), Path("/tmp")))
        case "kernel":
            file, gpus = options.of("kernel", "file", KMSG), options.of("kernel", "gpus", GPUS)
            return KernelSource(place, Path(file), gpus=Path(gpus))
        case "nvml":
            return NvmlSource(place)
        case "report":
            folder = options.of("report", "directory")
            return SpoolSource(place, Path(folder) if folder else drop_directory(run_dir, place.node))
        case "prometheus":
            return PrometheusSource(place, _where(name, options), options.of(name, "metrics"))
        case "infiniband":
            return InfinibandSource(place, Path(options.of(name, "root", PORTS)))
        case "slurm":
            return SlurmSource(place, options.of(name, "node", ""))
        case "kubernetes":
            node, strict_tls = options.of(name, "node", ""), options.of(name, "strict_tls", True)
            return KubernetesSource(place, _where(name, options), node, strict_tls=strict_tls)
        case _:
            raise AssertionError(f"unknown source {name}")


def _where(name: str, options: SourceOptions) -> str:
    return str(options.of(name, "url") or options.of(name, "file", ""))
