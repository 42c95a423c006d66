"""Follows a rank's writes to MLflow, so that its replacement loses none and repeats none.

Parameters have MLflow's names and order, since callers pass them both ways.
"""

from __future__ import annotations

import collections
import os
import time
from typing import Any, NamedTuple

from keepstep.core.launch import MLFLOW_RUNS_VARIABLE
from keepstep.patching.patches import Patches
from keepstep.transparent import notices, sandbox
from keepstep.transparent.integrations.mlflow.private_store import default_name
from keepstep.transparent.integrations.mlflow.stored_runs import StoredRun

MAX_QUEUED_BATCHES = 1000
_OVERFLOW = (
    f"MLflow has more than {MAX_QUEUED_BATCHES} calls in its queue, so a failure of this rank could lose some "
    "metrics. Training is not affected. Log less often"
)


class _QueuedBatch(NamedTuple):
    """An asynchronous call. `content` has plain values: the URI, the run's ID, metrics, parameters and tags."""

    futures: list[Any]
    content: tuple[Any, ...]

    def is_done(self) -> bool:
        return all(future.done() for future in self.futures)


def _now_ms() -> int:
    return int(time.time() * 1000)


class RunWrites:
    """Patches the tracking client, which the fluent API and `MlflowClient` write through. Any thread may log."""

    def __init__(self, mlflow: Any, patches: Patches) -> None:
        self._mlflow = mlflow
        self._client_type = mlflow.tracking._tracking_service.client.TrackingServiceClient
        self._operations_type = mlflow.utils.async_logging.run_operations.RunOperations
        #: The tracking URI of each run that this rank has created and not ended.
        self._open_runs: dict[str, str] = {}
        self._store_uris: dict[int, str] = {}
        self._queued: collections.deque[_QueuedBatch] = collections.deque(maxlen=MAX_QUEUED_BATCHES)
        self._newest_ms = _now_ms()
        # The rest serves a process that has a predecessor: a lost rank, or Lightning's first process.
        self._committed_ms: int | None = None
        self._is_repeating = False  # until the next commit point
        self._may_repeat_children = False
        self._stored: dict[str, StoredRun | None] = {}  # None for a run that this process has created
        self._inherited_ids = [] if sandbox.active() else os.environ.get(MLFLOW_RUNS_VARIABLE, "").split()
        patches.method(self._client_type, "create_run", self._create_run)
        patches.method(self._client_type, "set_terminated", self._set_terminated)
        patches.method(self._client_type, "log_metric", self._log_metric)
        patches.method(self._client_type, "log_param", self._log_param)
        patches.method(self._client_type, "log_batch", self._log_batch)
        patches.method(self._client_type, "delete_tag", self._delete_tag)
        patches.method(
            mlflow.tracking._tracking_service.registry.TrackingStoreRegistry, "get_store", self._get_store
        )
        patches.method(mlflow.store.tracking.abstract_store.AbstractStore, "log_batch_async", self._queue)

    def describe(self) -> dict[str, Any]:
        """Return the keyword arguments of `attach`, at a commit point."""
        self._is_repeating = False
        self._inherited_ids.clear()
        while self._queued and self._queued[0].is_done():
            self._queued.popleft()
        return {
            "open_runs": tuple(self._open_runs.copy().items()),
            "newest_ms": self._newest_ms,
            "queued": tuple(batch.content for batch in self._queued.copy() if not batch.is_done()),
        }

    def attach(self, open_runs: Any = (), newest_ms: int | None = None, queued: Any = ()) -> None:
        """Reopen the runs, and send what the lost rank's queue has not delivered."""
        self._open_runs = dict(open_runs)
        self._committed_ms = self._newest_ms = newest_ms or _now_ms()
        self._is_repeating = True
        self._may_repeat_children = True
        for run_id, uri in open_runs:
            self._reopen(self._client_type(uri), run_id)
        entities = self._mlflow.entities
        for uri, run_id, points, params, tags in queued:
            client = self._client_type(uri)
            stored = self._stored_run(client, run_id)
            assert stored is not None
            metrics = (entities.Metric(**dict(point)) for point in points)
            client.store.log_batch_async(
                run_id=run_id,
                metrics=[metric for metric in metrics if not stored.has_arrived(metric)],
                params=[entities.Param(key, value) for key, value in params if key not in stored.params],
                tags=[entities.RunTag(key, value) for key, value in tags],
            )

    def _stored_run(self, client: Any, run_id: str) -> StoredRun | None:
        if self._committed_ms is None:
            return None
        if run_id not in self._stored:
            self._stored[run_id] = StoredRun(client, run_id, self._committed_ms)
        return self._stored[run_id]

    # ---- runs -----------------------------------------------------------------------------------

    def _reopen(self, client: Any, run_id: str) -> None:
        stored = self._stored_run(client, run_id)
        if stored is not None and stored.status != "RUNNING":
            client.update_run(run_id, status="RUNNING")

    def _create_run(
        self,
        original: Any,
        client: Any,
        experiment_id: Any,
        start_time: Any = None,
        tags: Any = None,
        run_name: Any = None,
    ) -> Any:
        given_tags = tags or {}
        name = run_name or given_tags.get("mlflow.runName")
        run = self._inherited_run(client, experiment_id) or self._repeated_child(
            client, experiment_id, given_tags.get("mlflow.parentRunId"), name
        )
        if run is None:
            run = original(client, experiment_id, start_time, tags, run_name)
            self._stored[run.info.run_id] = None
        else:
            self._reopen(client, run.info.run_id)
            if not name:
                default_name(self._mlflow, client.tracking_uri)  # for its draws
        self._open_runs[run.info.run_id] = client.tracking_uri
        self._newest_ms = _now_ms()
        return run

    def _inherited_run(self, client: Any, experiment_id: Any) -> Any:
        """Return the next run of Lightning's first process, which would have become local rank 0, or None."""
        if not self._inherited_ids or os.environ.get("LOCAL_RANK") != "0":
            return None
        try:
            run = client.get_run(self._inherited_ids.pop(0))
        except self._mlflow.MlflowException:  # the store's path has a time in it
            return None
        if run.info.experiment_id != str(experiment_id or "0"):
            return None
        self._committed_ms = self._committed_ms or run.info.start_time - 1
        self._is_repeating = True
        return run

    def _repeated_child(
        self, client: Any, experiment_id: Any, parent_id: str | None, name: str | None
    ) -> Any:
        """Return the nested run that the predecessor created here, or None.

        A run without a parent cannot be told from that of another job.
        """
        if not self._may_repeat_children or parent_id not in self._open_runs:
            return None
        query = f"tags.mlflow.parentRunId = '{parent_id}' and attributes.start_time > {self._committed_ms}"
        for run in client.search_runs([experiment_id or "0"], query, order_by=["attributes.start_time ASC"]):
            if run.info.run_id not in self._stored and name in (None, run.info.run_name):
                return run
        # This process has passed its predecessor, so later children need no search.
        self._may_repeat_children = False
        return None

    def _set_terminated(self, original: Any, client: Any, run_id: str, *args: Any, **kwargs: Any) -> Any:
        self._open_runs.pop(run_id, None)
        return original(client, run_id, *args, **kwargs)

    # ---- metrics, parameters and tags -----------------------------------------------------------

    def _is_repeat(self, client: Any, run_id: str, key: str, step: int, value: Any) -> bool:
        """After a checkpoint, more steps repeat. The job may have been changed then, so other values are logged."""
        stored = self._stored_run(client, run_id)
        return stored is not None and stored.take_repeat(key, step, value, any_value=self._is_repeating)

    def _has_param(self, client: Any, run_id: str, key: str) -> bool:
        """MLflow raises if a parameter gets another value, as a host name or a time would."""
        stored = self._stored_run(client, run_id)
        return stored is not None and key in stored.params

    def _log_metric(
        self,
        original: Any,
        client: Any,
        run_id: str,
        key: str,
        value: Any,
        timestamp: Any = None,
        step: Any = None,
        synchronous: bool = True,
        **options: Any,
    ) -> Any:
        if self._is_repeat(client, run_id, key, step or 0, value):
            result = None if synchronous else self._operations_type([])
        else:
            result = original(client, run_id, key, value, timestamp, step, synchronous, **options)
        self._newest_ms = _now_ms()
        return result

    def _log_param(
        self, original: Any, client: Any, run_id: str, key: str, value: Any, synchronous: bool = True
    ) -> Any:
        if self._has_param(client, run_id, key):
            return value if synchronous else self._operations_type([])
        return original(client, run_id, key, value, synchronous)

    def _log_batch(
        self,
        original: Any,
        client: Any,
        run_id: str,
        metrics: Any = (),
        params: Any = (),
        tags: Any = (),
        synchronous: bool = True,
    ) -> Any:
        new_metrics = [
            metric
            for metric in metrics
            if not self._is_repeat(client, run_id, metric.key, metric.step, metric.value)
        ]
        new_params = [param for param in params if not self._has_param(client, run_id, param.key)]
        result = original(client, run_id, new_metrics, new_params, tags, synchronous)
        self._newest_ms = _now_ms()
        # MLflow returns None for an empty batch, but the caller's was not empty.
        if result is None and not synchronous and (metrics or params):
            return self._operations_type([])
        return result

    def _delete_tag(self, original: Any, client: Any, run_id: str, key: str) -> None:
        if not self._is_repeating or key in client.get_run(run_id).data.tags:
            original(client, run_id, key)

    # ---- asynchronous logging -------------------------------------------------------------------

    def _get_store(
        self, original: Any, registry: Any, store_uri: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        store = original(registry, store_uri, *args, **kwargs)
        self._store_uris[id(store)] = store_uri or self._mlflow.get_tracking_uri()
        return store

    def _queue(self, original: Any, store: Any, run_id: str, metrics: Any, params: Any, tags: Any) -> Any:
        # Before the call, because the queue's thread adds later batches to these lists.
        content = (
            self._store_uris[id(store)],
            run_id,
            tuple(tuple(dict(metric).items()) for metric in metrics),
            tuple((param.key, param.value) for param in params),
            tuple((tag.key, tag.value) for tag in tags),
        )
        operations = original(store, run_id, metrics, params, tags)
        if len(self._queued) == MAX_QUEUED_BATCHES and not self._queued[0].is_done():
            notices.add(_OVERFLOW)
        self._queued.append(_QueuedBatch(operations._operation_futures, content))
        return operations
