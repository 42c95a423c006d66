"""Continues a Weights & Biases run.

A replacement opens the lost rank's run again, with its ID and directory. The library's service buffers rows, so
the snapshot holds the most recent `log` calls, and the replacement repeats those that did not arrive.
"""

from __future__ import annotations

import atexit
import collections
import contextlib
import json
import sys
import time
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.external.api import ExternalResource
from keepstep.transparent.external.binding import WHY_LEFT_OUT
from keepstep.transparent.integrations.wandb import silence, transaction_log
from keepstep.transparent.snapshot import SnapshotRule, register_rule
from keepstep.worker.process.output import print_own

# How long a row may stay in the service: until the log is flushed, or until it is uploaded.
OFFLINE_WINDOW_S, ONLINE_WINDOW_S = 5.0, 60.0
MAX_RECENT_BYTES = 256 << 10
_OVERFLOW = (
    f"keepstep: warning: the rows that Weights & Biases may not have stored yet exceed {MAX_RECENT_BYTES >> 10} KiB, "
    "so a failure of this rank could lose some of them. Training is not affected. Log less, or less often"
)
_FLUSH_INTERVAL_S = 0.5
_IDENTITY = (
    *("run_id", "mode", "entity", "project", "run_name", "run_group", "run_job_type", "root_dir"),
    *("x_start_time", "x_sync_dir_suffix"),
)
# The arguments of `init` that the identity replaces, or that apply only to a run's start.
_SUPERSEDED = (
    *("id", "mode", "entity", "project", "name", "group", "job_type", "dir"),
    *("config", "resume", "resume_from", "fork_from", "reinit"),
)


class _Run:
    """An open run, and its recent calls as (time, step, whether it ends the row, request)."""

    def __init__(self, run: Any, identity: str) -> None:
        self.run, self.identity = run, identity
        self.recent: collections.deque[tuple[float, int, bool, bytes]] = collections.deque()
        self.recent_bytes = 0
        self.has_overflowed = False
        self.metrics: dict[bytes, None] = {}
        self.first_new_step: int | None = None  # once resumed: the run already has the rows before it

    def remember(self, step: int, ends_row: bool, request: bytes) -> None:
        now_s = time.monotonic()
        self.recent.append((now_s, step, ends_row, request))
        self.recent_bytes += len(request)
        oldest_s = now_s - (OFFLINE_WINDOW_S if self.run._settings._offline else ONLINE_WINDOW_S)
        # The service may hold a row until the next one starts, so a row's age counts from then.
        while len(self.recent) > 1 and self.recent[0][1] < step:
            following_s = next(then_s for then_s, later, _, _ in self.recent if later > self.recent[0][1])
            if following_s > oldest_s and self.recent_bytes <= MAX_RECENT_BYTES:
                break
            if following_s > oldest_s and not self.has_overflowed:
                self.has_overflowed = True
                with contextlib.suppress(OSError):
                    print_own(_OVERFLOW)
            self.recent_bytes -= len(self.recent.popleft()[3])


class WandbRuns(ExternalResource):
    """Patches the library, and tracks its open runs by their identity."""

    module = "wandb"
    consequence = "a replacement logs nothing to the run"
    _targets = (
        "wandb.sdk.wandb_init:_WandbInit.make_run_settings",
        "wandb.sdk.wandb_init:_WandbInit.set_sync_dir_suffix",
        "wandb.sdk.wandb_init:_WandbInit.init",
        "Run._finish",
        "wandb.sdk.interface.interface_shared:InterfaceShared._publish_partial_history",
        "wandb.sdk.interface.interface_shared:InterfaceShared._publish_metric",
        "wandb.sdk.wandb_config:Config",
        "wandb.sdk.wandb_summary:Summary",
        "wandb.proto.wandb_internal_pb2:Record",
    )

    def _install(self, module: Any, patches: Patches) -> None:
        wandb = self._wandb = module
        self._init = wandb.init
        self._runs: dict[str, _Run] = {}
        self._resuming: dict[str, Any] | None = None
        self._unreachable: set[str] = set()
        self._unjoined: set[str] = set()
        self._proto = sys.modules["wandb.proto.wandb_internal_pb2"]
        starter = sys.modules["wandb.sdk.wandb_init"]._WandbInit
        interface = sys.modules["wandb.sdk.interface.interface_shared"].InterfaceShared
        patches.method(starter, "make_run_settings", self._make_settings)
        patches.method(starter, "set_sync_dir_suffix", self._choose_directory)
        patches.method(starter, "init", self._started)
        patches.method(wandb.Run, "_finish", self._finish)
        patches.method(interface, "_publish_partial_history", self._publish_row)
        patches.method(interface, "_publish_metric", self._publish_metric)
        register_rule(wandb.Run, _RunRule(self, wandb.Run), patches)
        config = sys.modules["wandb.sdk.wandb_config"].Config
        summary = sys.modules["wandb.sdk.wandb_summary"].Summary
        register_rule(config, _PartRule(self, config, "config"), patches)
        for cls in (summary, "wandb.sdk.lib.disabled.SummaryDisabled"):
            register_rule(cls, _PartRule(self, summary, "summary"), patches)
        atexit.register(self._join)  # before the library registers its own exit, so that it runs after it

    def _make_settings(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        settings, _ = result = original(*args, **kwargs)
        with contextlib.suppress(AttributeError, ValueError):  # not in older versions
            settings.x_transaction_log_flush_interval = _FLUSH_INTERVAL_S
        for name, value in (self._resuming or {}).items():
            setattr(settings, name, value)
        return result

    def _choose_directory(self, original: Any, starter: Any, settings: Any) -> None:
        if self._resuming is None:
            original(starter, settings)
        else:
            transaction_log.set_aside(settings.sync_file)
            self._unjoined.add(settings.sync_file)

    def _started(self, original: Any, starter: Any, settings: Any, *args: Any, **kwargs: Any) -> Any:
        fields = self._resuming or {name: getattr(settings, name, None) for name in _IDENTITY}
        run = original(starter, settings, *args, **kwargs)
        if not self.identity_of(run):
            identity = json.dumps({name: value for name, value in fields.items() if value is not None})
            self._runs[identity] = _Run(run, identity)
        return run

    def _finish(self, original: Any, run: Any, *args: Any, **kwargs: Any) -> None:
        original(run, *args, **kwargs)
        if self._runs.pop(self.identity_of(run), None) is not None:
            self._join(run._settings.sync_file)

    def _join(self, only: str | None = None) -> None:
        for path in [path for path in self._unjoined if only in (None, path)]:
            self._unjoined.discard(path)
            with contextlib.suppress(OSError):  # the parts can still be synced one by one
                transaction_log.join(path, self._proto.Record.FromString)

    def _run_of(self, interface: Any) -> _Run | None:
        return next((tracked for tracked in self._runs.values() if tracked.run._interface is interface), None)

    def _publish_row(self, original: Any, interface: Any, request: Any) -> None:
        if (tracked := self._run_of(interface)) is not None:
            explicit = request.HasField("step")
            step = request.step.num if explicit else tracked.run._local_step
            ends_row = request.action.flush if request.HasField("action") else not explicit
            if step >= tracked.run._local_step:  # the library drops the others
                tracked.remember(step, ends_row, request.SerializeToString())
                if tracked.first_new_step is not None and step < tracked.first_new_step:
                    return
        original(interface, request)

    def _publish_metric(self, original: Any, interface: Any, metric: Any) -> None:
        if (tracked := self._run_of(interface)) is not None:
            tracked.metrics[metric.SerializeToString()] = None
        original(interface, metric)

    def identity_of(self, run: Any) -> str:
        """Return what `open` needs, or "" for a run that is disabled or finished."""
        if (adopted := vars(run).get("_keepstep_identity")) is not None:
            return str(adopted)
        return next((identity for identity, tracked in self._runs.items() if tracked.run is run), "")

    def runs(self) -> list[Any]:
        """Return the open runs, including a disabled one."""
        return [tracked.run for tracked in self._runs.values()] or [self._wandb.run] * (
            self._wandb.run is not None
        )

    def open(self, identity: str) -> Any:
        """Return the run with this identity. In the sandbox, or without an identity, it is a disabled one."""
        if identity in self._runs:
            return self._runs[identity].run
        if sandbox.active() or not identity or identity in self._unreachable:
            run = self._wandb.run or self._init(mode="disabled")
            if identity:
                run._keepstep_identity = identity
            return run
        fields = json.loads(identity)
        arguments = {name: value for name, value in silence.init_arguments.items() if name not in _SUPERSEDED}
        arguments |= {
            "id": fields["run_id"],
            "mode": fields["mode"],
            "reinit": "create_new" if self._runs else None,
        }
        self._resuming = fields
        try:
            run = self._init(**arguments, resume=None if fields["mode"] in ("offline", "dryrun") else "allow")
        finally:
            self._resuming = None
        # `silence` has reported the error. A server that is down must not cost the recovery.
        if run is None:
            self._unreachable.add(identity)
            return self.open(identity)
        return run

    def describe_library(self) -> tuple[Any, ...]:
        if not self._runs and self._wandb.run is not None:
            return ((),)  # a disabled run
        return tuple(
            (
                identity,
                json.dumps(tracked.run.config._items, default=str),
                tuple(tracked.metrics),
                tracked.run._local_step,
                tuple(call[1:] for call in tracked.recent),
            )
            for identity, tracked in self._runs.items()
        )

    def attach_library(self, description: tuple[Any, ...] | None) -> None:
        if not description and self._wandb.run is not None:
            self._wandb.run.finish()  # the warm-up's; the lost rank had finished its own
        for identity, config, metrics, step, calls in filter(None, description or ()):
            run = self.open(identity)
            if identity in self._unreachable:
                continue
            run.config.update(json.loads(config) | run.config._items, allow_val_change=True)
            for metric in metrics:
                run._interface._publish_metric(self._proto.MetricRecord.FromString(metric))
            self._repeat(self._runs[identity], step, calls)

    def _repeat(self, tracked: _Run, step: int, calls: tuple[tuple[int, bool, bytes], ...]) -> None:
        """Log the calls that the run lacks, and make `step` the current one."""
        run, request_type = tracked.run, self._proto.PartialHistoryRequest
        if run._settings._offline:
            tracked.first_new_step = transaction_log.next_step(
                run._settings.sync_file, self._proto.Record.FromString
            )
        else:
            tracked.first_new_step = run.step
        run._local_step = 0
        for call_step, ends_row, data in (*calls, (max(step, tracked.first_new_step), False, b"")):
            request = request_type.FromString(data)
            request.step.num, request.action.flush = call_step, ends_row
            run._interface._publish_partial_history(request)
        tracked.recent.pop()  # the last request only sets the step
        run._local_step = step


class _RunRule(SnapshotRule):
    """Only the library can make a run, so the warm-up's instance is replaced and not attached."""

    why_rest_is_left_out = WHY_LEFT_OUT

    def __init__(self, runs: WandbRuns, cls: type) -> None:
        self._runs, self._cls = runs, cls

    def recorded_type(self, obj: Any) -> type:
        return self._cls  # also for the disabled run of a warm-up

    def capture(self, obj: Any) -> object:
        return self._runs.identity_of(obj)

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        return existing if existing is not None and not state else self._runs.open(state)


class _PartRule(_RunRule):
    """For a run's `config` or `summary`, which scripts keep in variables."""

    def __init__(self, runs: WandbRuns, cls: type, name: str) -> None:
        super().__init__(runs, cls)
        self._name = name

    def _owner(self, obj: Any) -> Any:
        return next((run for run in self._runs.runs() if getattr(run, self._name) is obj), None)

    def capture(self, obj: Any) -> object:
        owner = self._owner(obj)
        return "" if owner is None else self._runs.identity_of(owner), vars(obj).get("_items")

    def create(self, cls: type, state: Any, existing: Any | None) -> object:
        if state[0]:
            return getattr(self._runs.open(state[0]), self._name)
        return getattr(self._runs.open(""), self._name) if existing is None else existing

    def restore(self, obj: Any, state: Any) -> None:
        if state[1] is not None:
            vars(obj)["_items"] = state[1]
