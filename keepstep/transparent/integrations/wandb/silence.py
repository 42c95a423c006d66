"""Disables the runs of Weights & Biases in the sandbox, so that nothing reaches a server or a file."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.external.api import ExternalResource, SilencedCall
from keepstep.transparent.sandbox.network import downloads

#: The keyword arguments of the warm-up's latest `wandb.init`.
init_arguments: dict[str, Any] = {}


class WandbSilence(ExternalResource):
    """Answers `init` with a run in the library's disabled mode."""

    module = "wandb"
    # `WandbRuns` replaces the rule for this class. If it cannot, a replacement keeps the warm-up's disabled run.
    classes = ("wandb.sdk.wandb_run:Run",)
    silenced = ("init", "login")
    exempt_modules = ("wandb", "sentry_sdk")
    consequence = "a warm-up may start a run of its own, or a replacement may log nothing"
    _targets = ("teardown",)

    def _install(self, module: Any, patches: Patches) -> None:
        if not sandbox.active():
            return
        downloads.register(downloads.CallerRole.OPTIONAL, "sentry_sdk")  # older releases report to it
        in_sandbox = Patches()
        patches.on_remove(in_sandbox.remove)
        sandbox.before_leaving(in_sandbox.remove)
        with contextlib.suppress(KeyError, AttributeError):  # not in older releases
            telemetry = sys.modules["wandb.analytics.opentelemetry.opentelemetry_proxy"].OpenTelemetryProxy
            in_sandbox.method(telemetry, "from_settings", lambda original, *args, **kwargs: None)

        def stop_service() -> None:
            """A service that `wandb.setup()` has started would stay in the sandbox."""
            try:
                module.teardown()
            except Exception as error:
                patches.report(error)

        sandbox.before_leaving(stop_service)

    def substitute(self, call: SilencedCall) -> Any:
        if call.name == "login":
            return True
        # A restore opens the lost rank's run for the variables that hold it, before resources are attached.
        if not sandbox.active():
            return call.original(*call.args, **call.kwargs)
        if call.kwargs.get("mode") != "disabled":
            init_arguments.clear()
            init_arguments.update(call.kwargs)
        run = call.original(*call.args, **call.kwargs | {"mode": "disabled", "resume": None})
        os.makedirs(run.dir, exist_ok=True)  # scripts save their files there
        return run
