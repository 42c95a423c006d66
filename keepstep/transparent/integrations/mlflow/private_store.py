"""The MLflow stores of a warm-up or a drill. They keep the job's runs in memory, and never write to the real store.

Reads of anything else do reach the real store, because a setup may load a model or the parameters of an earlier run.
Parameters have MLflow's names, since its clients pass them by keyword.
"""

from __future__ import annotations

import contextlib
import copy
import importlib
import os
import sys
import tempfile
import uuid
from collections.abc import Callable, Iterable
from typing import Any

from keepstep.transparent.external import placeholders

_READS = ("get_", "search_", "list_")
_ARTIFACT_WRITES = ("log_artifact", "log_artifacts", "_log_artifact_async", "delete_artifacts")
_SCHEMES_IN_PROCESS = ("", "file", "sqlite", "postgresql", "mysql", "mssql")


def default_name(mlflow: Any, uri: str) -> str:
    """Name a run or a model. A store inside the process draws from the `random` module for that, so this does too."""
    if mlflow.utils.uri.get_uri_scheme(uri) not in _SCHEMES_IN_PROCESS:
        return _new_id()
    return placeholders.add(importlib.import_module("mlflow.utils.name_utils")._generate_random_name())


def _new_id() -> str:
    return placeholders.add(uuid.uuid4().hex)


def _ignore(*args: Any, **kwargs: Any) -> None:
    """Stand for a write."""


class PrivateRecords:
    """The experiments, runs and models of this process's private stores, by their IDs."""

    def __init__(self, mlflow: Any) -> None:
        self.mlflow = mlflow
        self.runs: dict[str, Any] = {}
        self.models: dict[str, Any] = {}
        self.registered_models: dict[str, Any] = {}
        #: The names of the experiments whose IDs were made up.
        self.experiment_names: dict[str, str] = {}
        self._folder_name = f"keepstep-mlflow-{_new_id()}"

    def artifact_folder(self, owner_id: str) -> str:
        """Return a path for artifacts, which the sandbox discards."""
        return os.path.join(tempfile.gettempdir(), self._folder_name, owner_id)

    def without_writes(self, repository: Any) -> Any:
        """Return an artifact repository, after disabling its writes unless its folder is private."""
        if self._folder_name not in repository.artifact_uri:
            vars(repository).update(dict.fromkeys(_ARTIFACT_WRITES, _ignore))
        return repository

    def add_run(self, run_id: str, experiment_id: str, name: str | None = None) -> Any:
        """Make a running run without data."""
        entities = self.mlflow.entities
        info = entities.RunInfo(
            run_id=run_id,
            experiment_id=experiment_id,
            user_id="unknown",
            status="RUNNING",
            start_time=0,
            end_time=None,
            lifecycle_stage="active",
            artifact_uri=self.artifact_folder(run_id),
            run_name=name,
        )
        self.runs[run_id] = entities.Run(info, entities.RunData(), entities.RunInputs([]))
        return self.runs[run_id]

    def add_restored_run(self, run_id: str, experiment_id: str, name: str | None = None) -> None:
        """Stand for a run of the rank. The script may read back the parameters and tags that its setup has logged."""
        earlier_runs = list(self.runs.values())
        data = self.add_run(run_id, experiment_id, name).data
        for run in earlier_runs:
            data.params.update(run.data.params)
            data.tags.update(run.data.tags)

    def forget_connections(self) -> None:
        """Empty MLflow's caches, whose stores and repositories lead to the sandbox's copies of files."""
        tracking = self.mlflow.tracking
        tracking._tracking_service.utils._artifact_repos_cache.clear()
        tracking._tracking_service.registry.TrackingStoreRegistry._get_store_with_resolved_uri.cache_clear()
        tracking._model_registry.registry.ModelRegistryStoreRegistry._get_store_with_resolved_uri.cache_clear()
        for kind in ("tracking", "model_registry"):
            store = getattr(sys.modules.get(f"mlflow.store.{kind}.sqlalchemy_store"), "SqlAlchemyStore", None)
            # The second name is that of older releases.
            engines = getattr(store, "_engine_map", None) or getattr(
                store, "_db_uri_sql_alchemy_engine_map", None
            )
            while engines:
                engines.popitem()[1].dispose()


class PrivateStore:
    """Stands for a tracking store or a model registry. `open_real` is only called for a read that needs it."""

    supports_workspaces = False

    def __init__(self, records: PrivateRecords, uri: str, open_real: Callable[[], Any]) -> None:
        self._records = records
        self._mlflow = records.mlflow
        self._uri = uri
        self._open_real = open_real

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._open_real(), name) if name.startswith(_READS) else _ignore

    def _page(self, items: Iterable[Any]) -> Any:
        return self._mlflow.store.entities.PagedList(list(items), None)

    # ---- experiments ----------------------------------------------------------------------------

    def create_experiment(self, name: str, *args: Any, **kwargs: Any) -> str:
        # MLflow raises if the two variables name different experiments.
        if name == os.environ.get("MLFLOW_EXPERIMENT_NAME") and (
            given := os.environ.get("MLFLOW_EXPERIMENT_ID")
        ):
            return given
        experiment_id = placeholders.add(str(uuid.uuid5(uuid.NAMESPACE_OID, name).int)[:18])
        self._records.experiment_names[experiment_id] = name
        return experiment_id

    def get_experiment_by_name(self, name: str) -> Any:
        return self._experiment(self.create_experiment(name), name)

    def get_experiment(self, experiment_id: str) -> Any:
        return self._experiment(experiment_id, self._records.experiment_names.get(experiment_id, "Default"))

    def _experiment(self, experiment_id: str, name: str) -> Any:
        folder = self._records.artifact_folder(str(experiment_id))
        return self._mlflow.entities.Experiment(experiment_id, name, folder, "active")

    def _real_ids(self, experiment_ids: Iterable[str]) -> list[str]:
        real_ids = []
        for experiment_id in experiment_ids:
            if (name := self._records.experiment_names.get(experiment_id)) is None:
                real_ids.append(experiment_id)
            elif (experiment := self._open_real().get_experiment_by_name(name)) is not None:
                real_ids.append(experiment.experiment_id)
        return real_ids

    # ---- runs -----------------------------------------------------------------------------------

    def create_run(self, experiment_id: str | None, tags: Any, run_name: str | None, **kwargs: Any) -> Any:
        given = {tag.key: tag.value for tag in tags}
        name = run_name or given.get("mlflow.runName") or default_name(self._mlflow, self._uri)
        run = self._records.add_run(_new_id(), experiment_id or "0", name)
        run.data.tags.update(given | {"mlflow.runName": name})
        return self.get_run(run.info.run_id)

    def get_run(self, run_id: str) -> Any:
        if (run := self._records.runs.get(run_id)) is not None:
            return copy.deepcopy(run)  # a restore overwrites the objects that the script holds
        active_id = self._mlflow.tracking.fluent._active_experiment_id
        with contextlib.suppress(self._mlflow.MlflowException):
            run = self._open_real().get_run(run_id)
            # `start_run` rejects a run of another experiment than the active one, whose ID may be made up.
            if active_id is not None and self._real_ids([active_id]) == [run.info.experiment_id]:
                run.info._experiment_id = active_id
            return run
        # The sandbox hides the files of a run that another rank has made.
        return copy.deepcopy(self._records.add_run(run_id, active_id or "0"))

    def search_runs(self, experiment_ids: list[str], *args: Any, **kwargs: Any) -> Any:
        real_ids = self._real_ids(experiment_ids)
        return self._open_real().search_runs(real_ids, *args, **kwargs) if real_ids else self._page([])

    def get_metric_history(self, run_id: str, metric_key: str, **kwargs: Any) -> Any:
        if (run := self._records.runs.get(run_id)) is None:
            return self._open_real().get_metric_history(run_id, metric_key, **kwargs)
        return self._page(metric for metric in run.data._metric_objs if metric.key == metric_key)

    def log_batch(self, run_id: str, metrics: Any = (), params: Any = (), tags: Any = ()) -> Any:
        if (run := self._records.runs.get(run_id)) is not None:
            for metric in metrics:
                run.data._add_metric(metric)
            run.data.params.update({param.key: param.value for param in params})
            run.data.tags.update({tag.key: tag.value for tag in tags})
        return self._mlflow.utils.async_logging.run_operations.RunOperations([])

    def log_metric(self, run_id: str, metric: Any) -> Any:
        return self.log_batch(run_id, metrics=[metric])

    def log_param(self, run_id: str, param: Any) -> Any:
        return self.log_batch(run_id, params=[param])

    def set_tag(self, run_id: str, tag: Any) -> Any:
        return self.log_batch(run_id, tags=[tag])

    log_batch_async = log_batch
    log_metric_async = log_metric
    log_param_async = log_param
    set_tag_async = set_tag

    # ---- models ---------------------------------------------------------------------------------

    def create_logged_model(
        self, experiment_id: str, name: str | None, source_run_id: str | None, **kwargs: Any
    ) -> Any:
        model_id = f"m-{_new_id()}"
        self._records.models[model_id] = self._mlflow.entities.LoggedModel(
            experiment_id=experiment_id,
            model_id=model_id,
            name=name or default_name(self._mlflow, self._uri),
            artifact_location=self._records.artifact_folder(model_id),
            creation_timestamp=0,
            last_updated_timestamp=0,
            source_run_id=source_run_id,
        )
        return self._records.models[model_id]

    def get_logged_model(self, model_id: str) -> Any:
        return self._records.models.get(model_id) or self._open_real().get_logged_model(model_id)

    def finalize_logged_model(self, model_id: str, status: Any) -> Any:
        return self.get_logged_model(model_id)

    def search_logged_models(self, experiment_ids: list[str], *args: Any, **kwargs: Any) -> Any:
        real_ids = self._real_ids(experiment_ids)
        return (
            self._open_real().search_logged_models(real_ids, *args, **kwargs) if real_ids else self._page([])
        )

    def create_registered_model(self, name: str, *args: Any, **kwargs: Any) -> Any:
        self._records.registered_models[name] = self._mlflow.entities.model_registry.RegisteredModel(name)
        return self._records.registered_models[name]

    def get_registered_model(self, name: str) -> Any:
        return self._records.registered_models.get(name) or self._open_real().get_registered_model(name)

    def create_model_version(self, name: str, source: str, *args: Any, **kwargs: Any) -> Any:
        return self._mlflow.entities.model_registry.ModelVersion(name, "1", 0, source=source)
