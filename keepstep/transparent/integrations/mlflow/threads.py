"""MLflow's threads that report by themselves: system metrics and telemetry."""

from __future__ import annotations

from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.external.api import ExternalResource


class MlflowSystemMetrics(ExternalResource):
    """Starts a monitor again if the lost rank's was running. It continues after the last stored sample."""

    module = "mlflow.system_metrics.system_metrics_monitor"
    classes = ("SystemMetricsMonitor",)
    silenced = ("SystemMetricsMonitor.start", "SystemMetricsMonitor.finish")
    consequence = "a replacement may log no system metrics"

    def describe(self, obj: Any) -> object:
        arguments = {
            "run_id": obj._run_id,
            "sampling_interval": obj.sampling_interval,
            "samples_before_logging": obj.samples_before_logging,
            "node_id": obj.node_id,
        }
        if hasattr(obj, "_tracking_uri"):  # not in older releases
            arguments["tracking_uri"] = obj._tracking_uri
        return tuple(arguments.items()), obj._process is not None

    def attach(self, obj: Any, description: Any) -> None:
        arguments, is_running = description
        obj._process = None  # `end_run` reads it, even if the constructor fails
        obj.__init__(**dict(arguments), resume_logging=is_running)
        if is_running:
            obj.start()


class MlflowTelemetry(ExternalResource):
    """Keeps telemetry off for good in a process that began in the sandbox.

    The first record starts a thread that draws from the `random` module. The lost rank has made that draw, and a
    second one would change the replacement's training.
    """

    module = "mlflow.telemetry.client"
    consequence = (
        "a replacement's telemetry may draw from the random module. Set MLFLOW_DISABLE_TELEMETRY=true"
    )
    _targets = ("TelemetryClient.activate", "TelemetryClient.add_record")

    def _install(self, module: Any, patches: Patches) -> None:
        if sandbox.active():
            for name in ("activate", "add_record"):
                patches.method(module.TelemetryClient, name, lambda original, *args, **kwargs: None)
