"""MLflow's stores and its active runs as an external resource."""

from __future__ import annotations

import functools
import inspect
import os
from typing import Any

from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.external import placeholders
from keepstep.transparent.external.api import ExternalResource, SilencedCall
from keepstep.transparent.integrations.mlflow.private_store import PrivateRecords, PrivateStore
from keepstep.transparent.integrations.mlflow.writes import RunWrites
from keepstep.transparent.process import executor_tasks
from keepstep.transparent.sandbox.network import downloads

_CLIENT = "mlflow.tracking._tracking_service.client:TrackingServiceClient"
_OPERATIONS = "mlflow.utils.async_logging.run_operations:RunOperations"
_TRACKING_STORE = "mlflow.tracking._tracking_service.registry:TrackingStoreRegistry.get_store"
_REGISTRY_STORE = "mlflow.tracking._model_registry.registry:ModelRegistryStoreRegistry.get_store"
_ARTIFACTS = (
    "mlflow.store.artifact.artifact_repository_registry:ArtifactRepositoryRegistry.get_artifact_repository"
)
# These read with POST requests.
_SEARCHES = (
    "mlflow.store.tracking.rest_store.RestStore._search_runs",
    "mlflow.store.tracking.rest_store.RestStore.search_experiments",
    "mlflow.store.tracking.rest_store.RestStore.search_logged_models",
    "mlflow.store.model_registry.rest_store.RestStore.get_latest_versions",
)
# The fluent API's variables, which have a value for each thread.
_THREAD_VARIABLES = ("_last_active_run_id", "_last_logged_model_id", "_ACTIVE_MODEL_CONTEXT")


class MlflowTracking(ExternalResource):
    """Clients hold only URIs, and look their store up for each call. So snapshots copy them, and the lookup is silenced."""

    module = "mlflow"
    classes = (_OPERATIONS,)
    silenced = (_TRACKING_STORE, _REGISTRY_STORE, _ARTIFACTS, f"{_OPERATIONS}.wait")
    exempt_modules = ("mlflow", "sqlalchemy", "alembic")
    consequence = "a warm-up may start a run of its own, and a replacement may fail when it logs"
    _targets = (
        *(
            f"{_CLIENT}.{name}"
            for name in ("create_run", "set_terminated", "log_metric", "log_param", "log_batch", "delete_tag")
        ),
        *(
            f"mlflow.tracking.fluent:{name}"
            for name in (
                *_THREAD_VARIABLES,
                "_active_run_stack",
                "_active_experiment_id",
                "run_id_to_system_metrics_monitor",
            )
        ),
        "mlflow.store.tracking.abstract_store:AbstractStore.log_batch_async",
        "mlflow.tracking._tracking_service.utils:_artifact_repos_cache",
        "mlflow.tracking._tracking_service.utils:_tracking_uri",
        "mlflow.tracking._model_registry.utils:_registry_uri",
    )

    def _install(self, module: Any, patches: Patches) -> None:
        from keepstep.transparent.journal import interception  # not needed without MLflow

        self._mlflow = module
        self._fluent = module.tracking.fluent
        self._records = PrivateRecords(module)
        self._writes = RunWrites(module, patches)
        downloads.register(downloads.CallerRole.DOWNLOADER, "mlflow")
        downloads.register(downloads.CallerRole.READ_ONLY, *_SEARCHES)
        placeholders.type_prefixes += ["mlflow.entities.", "mlflow.tracking.fluent.ActiveRun"]
        # Snapshots hold the queued calls, so a commit point need not wait for them.
        executor_tasks.untracked_modules.append("mlflow.utils.async_logging.async_logging_queue")

        def without_journal(original: Any, *args: Any, **kwargs: Any) -> Any:
            """`RunWrites` decides what a replacement repeats, for which it must see a local store as it is."""
            with interception.bypassed():
                return original(*args, **kwargs)

        service = module.tracking._tracking_service
        client_type = service.client.TrackingServiceClient
        for name, member in list(vars(client_type).items()):
            # Artifacts are copies of the script's files, which the journal does cover.
            if inspect.isfunction(member) and not name.startswith("_") and "artifact" not in name:
                patches.method(client_type, name, without_journal)
        patches.method(service.registry.TrackingStoreRegistry, "get_store", without_journal)

        def forget_connections() -> None:
            try:
                self._records.forget_connections()
            except Exception as error:
                patches.report(error)

        sandbox.before_leaving(forget_connections)

    def substitute(self, call: SilencedCall) -> Any:
        real = functools.partial(call.original, *call.args, **call.kwargs)
        if call.name == _ARTIFACTS:
            return self._records.without_writes(real())
        if call.name in (_TRACKING_STORE, _REGISTRY_STORE):
            uri = call.args[1] if len(call.args) > 1 else call.kwargs.get("store_uri")
            return PrivateStore(self._records, uri or self._mlflow.get_tracking_uri(), real)
        return None

    def describe(self, obj: Any) -> object:
        """Return nothing about the result of an asynchronous call, because `RunWrites` completes the call."""
        return ()

    def attach(self, obj: Any, description: Any) -> None:
        obj._operation_futures = []

    def describe_library(self) -> object:
        fluent = self._fluent
        tracking = self._mlflow.tracking
        return {
            "tracking_uri": tracking._tracking_service.utils._tracking_uri,
            "registry_uri": tracking._model_registry.utils._registry_uri,
            "experiment_id": fluent._active_experiment_id,
            "active_runs": tuple(fluent._active_run_stack.get()),
            "monitors": fluent.run_id_to_system_metrics_monitor.copy(),
            "variables": {name: getattr(fluent, name).get() for name in _THREAD_VARIABLES},
            "writes": self._writes.describe(),
        }

    def _follow(self, description: Any) -> None:
        if description is None:
            return
        self._set_globals(description)
        for run_id, _ in description["writes"]["open_runs"]:
            self._records.add_restored_run(run_id, description["experiment_id"] or "0")
        for run in description["active_runs"]:
            self._records.add_restored_run(run.info.run_id, run.info.experiment_id, run.info.run_name)

    def attach_library(self, description: Any) -> None:
        if description is not None:
            self._set_globals(description)
            self._writes.attach(**description["writes"])
            return
        # A checkpoint of release 0.3.0 or earlier has only the runs that the script holds. The real store knows none
        # of the warm-up's other IDs.
        stack = self._fluent._active_run_stack.get()
        stack[:] = [run for run in stack if run.info.run_id not in self._records.runs]
        self._writes.attach()
        if (name := self._records.experiment_names.get(self._fluent._active_experiment_id)) is not None:
            self._mlflow.set_experiment(name)

    def _set_globals(self, description: dict[str, Any]) -> None:
        fluent = self._fluent
        tracking = self._mlflow.tracking
        tracking._tracking_service.utils._tracking_uri = description["tracking_uri"]
        tracking._model_registry.utils._registry_uri = description["registry_uri"]
        fluent._active_experiment_id = description["experiment_id"]
        if (
            os.environ.get("MLFLOW_EXPERIMENT_ID") in self._records.experiment_names
            and fluent._active_experiment_id
        ):
            os.environ["MLFLOW_EXPERIMENT_ID"] = fluent._active_experiment_id
        fluent._active_run_stack.set(list(description["active_runs"]))
        fluent.run_id_to_system_metrics_monitor = dict(description["monitors"])
        for name, value in description["variables"].items():
            getattr(fluent, name).set(value)
