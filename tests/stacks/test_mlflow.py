"""After drills and failures, MLflow's store has the runs and the metrics that it has without Keepstep."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import subprocess
import sys
import time

import pytest

from tests.stacks.checks import MARKS, SCRIPTS
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import Drills, drill_results
from tests.transparent.test_launchers import launched

pytestmark = MARKS
SETTINGS = {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_ALLOW_FILE_STORE": "true"}
# Asynchronous calls stay in the queue until a run ends.
BUFFERED = {"MLFLOW_ASYNC_LOGGING_BUFFERING_SECONDS": "600"}
FILE_STORE = {"MLFLOW_TRACKING_URI": "file:./mlruns"}
TIMINGS = ("system/", "train_runtime", "train_samples_per_second", "train_steps_per_second")
STEPS = 26
# MLflow's own server application, on a free port.
SERVER = """
from mlflow.server import app
from werkzeug.serving import make_server
server = make_server("127.0.0.1", 0, app)
print(server.port, flush=True)
server.serve_forever()
"""


@pytest.fixture(autouse=True)
def settings(monkeypatch):
    for name, value in SETTINGS.items():
        monkeypatch.setenv(name, value)


@contextlib.contextmanager
def server(folder):
    """Yield the variables that select a server whose files are in `folder`."""
    folder.mkdir()
    variables = {
        "_MLFLOW_SERVER_FILE_STORE": str(folder / "mlruns"),
        "_MLFLOW_SERVER_ARTIFACT_ROOT": "mlflow-artifacts:/",
        "_MLFLOW_SERVER_ARTIFACT_DESTINATION": str(folder / "artifacts"),
        "_MLFLOW_SERVER_SERVE_ARTIFACTS": "true",
    }
    with (
        open(folder / "requests.log", "w") as log,
        subprocess.Popen(
            [sys.executable, "-c", SERVER],
            cwd=folder,
            env=os.environ | variables,
            stdout=subprocess.PIPE,
            stderr=log,
        ) as process,
    ):
        try:
            yield {"MLFLOW_TRACKING_URI": f"http://127.0.0.1:{int(process.stdout.readline())}"}
        finally:
            process.kill()


def logging_job(style, variables, *, steps=STEPS, preload=()):
    return JobDescription(
        SCRIPTS / "mlflow_logging.py",
        [style, str(steps)],
        preload=("mlflow", *preload),
        environment=SETTINGS | variables,
        ignored=("mlruns/*", "mlflow.db*"),
        timeout_s=500,
    )


def stored_runs(uri):
    """Return a client and all runs, oldest first."""
    import mlflow

    client = mlflow.MlflowClient(str(uri))
    experiments = [experiment.experiment_id for experiment in client.search_experiments()]
    return client, client.search_runs(experiments, order_by=["attributes.start_time ASC"])


def contents(uri):
    client, runs = stored_runs(uri)
    assert runs
    return [
        {
            "status": run.info.status,
            "params": sorted(run.data.params),
            "is_child": run.data.tags.get("mlflow.parentRunId") == runs[0].info.run_id,
            "metrics": {
                key: sorted(
                    (point.step, point.value) for point in client.get_metric_history(run.info.run_id, key)
                )
                for key in run.data.metrics
                if not key.startswith(TIMINGS)
            },
        }
        for run in runs
    ]


def check_failures(folder, job, baseline):
    """Drill the job, and kill rank 0 after it has logged a step that it has not committed. Then kill its replacement."""
    plan = [Drills(step=3), Kill(15, ranks=(0,), at="logged"), Kill(20, ranks=(0,), at="logged")]
    outcome = run_protected(folder / "protected", job, plan)
    assert_equivalent(baseline, outcome)
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
    assert [incident["bit_exact"] for incident in outcome.incidents] == [True, True], outcome.describe()
    assert "the integration of" not in outcome.console
    return outcome


def test_a_run_in_sqlite_continues(tmp_path):
    job = logging_job("bare", {})
    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = check_failures(tmp_path, job, baseline)
    assert contents(f"sqlite:///{outcome.outputs}/mlflow.db") == contents(
        f"sqlite:///{baseline.outputs}/mlflow.db"
    )


def test_nested_runs_on_a_server_continue(tmp_path):
    variables = BUFFERED | {"MLFLOW_SYSTEM_METRICS_SAMPLING_INTERVAL": "0.2"}
    with server(tmp_path / "expected") as address:
        baseline = run_baseline(tmp_path / "baseline", logging_job("nested", variables | address))
    with server(tmp_path / "actual") as address:
        outcome = check_failures(tmp_path, logging_job("nested", variables | address), baseline)
    assert contents(tmp_path / "actual/mlruns") == contents(tmp_path / "expected/mlruns")
    assert (tmp_path / "actual/requests.log").read_text().count("settings.txt") == 1

    client, (parent, *_) = stored_runs(tmp_path / "actual/mlruns")
    samples = client.get_metric_history(parent.info.run_id, "system/cpu_utilization_percentage")
    assert len({sample.step for sample in samples}) == len(samples)
    last_kill_ms = 1000 * (outcome.kills[-1].time_s + time.time() - time.monotonic())
    assert max(sample.timestamp for sample in samples) > last_kill_ms


@pytest.mark.parametrize("flags", [(), ("--resume-with-changes",)], ids=["unchanged", "with-changes"])
def test_runs_continue_after_a_checkpoint_and_a_migration(tmp_path, flags):
    job = logging_job("nested", FILE_STORE | BUFFERED, steps=40)
    baseline = run_baseline(tmp_path / "baseline", job)
    job = dataclasses.replace(
        job, options=("--checkpoint-every", "6steps", *flags), checkpoints=tmp_path / "checkpoints"
    )
    first = run_protected(tmp_path / "first", job, [Stop(6, saved=True)])
    migration = dataclasses.replace(command("migrate", "--rank", "0"), step=14, pace_s=2.0)
    second = run_protected(tmp_path / "second", job, [migration], after=first)
    assert_continues(baseline, first, second)
    assert contents(second.outputs / "mlruns") == contents(baseline.outputs / "mlruns")


def test_trainer_loses_no_queued_metric(tmp_path):
    job = logging_job("hugging_face", FILE_STORE | BUFFERED, preload=["transformers.trainer"])
    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = check_failures(tmp_path, job, baseline)
    assert contents(outcome.outputs / "mlruns") == contents(baseline.outputs / "mlruns")


def test_lightning_continues_the_run_of_its_first_process(tmp_path):
    # Lightning reads its rank when it is imported, so it cannot be preloaded.
    job = logging_job("lightning", launched("python").environment)
    job = dataclasses.replace(job, launcher=["python"])
    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = check_failures(tmp_path, job, baseline)
    assert contents(outcome.outputs / "mlruns") == contents(baseline.outputs / "mlruns")


def test_the_sandbox_reads_earlier_runs_but_writes_nothing(tmp_path):
    script = """if True:
        import sys
        from keepstep.transparent import notices, sandbox
        from keepstep.transparent.integrations import catalog
        catalog.declare()
        sandbox.enter()
        catalog.watch()
        import mlflow
        mlflow.set_experiment("earlier")
        (earlier,) = mlflow.search_runs(output_format="list")
        assert mlflow.artifacts.load_text(f"runs:/{earlier.info.run_id}/weights.txt") == "weights"
        for run_id in (earlier.info.run_id, None):
            with mlflow.start_run(run_id):
                mlflow.log_metric("loss", 1, synchronous=False).wait()
                mlflow.log_text("other", "weights.txt")
                mlflow.log_table({"a": [1]}, "table.json")
                model = mlflow.pyfunc.log_model(
                    name="model", python_model=lambda rows: rows, pip_requirements=[], registered_model_name="best"
                )
                mlflow.MlflowClient().set_registered_model_alias("best", "latest-run", model.registered_model_version)
        mlflow.delete_run(earlier.info.run_id)
        # Without attributes, the real method raises before it can send anything.
        object.__new__(mlflow.telemetry.client.TelemetryClient).add_record(None)
        assert not notices.take_unsent()
        sandbox.leave()
    """
    import mlflow

    with server(tmp_path / "server") as address, open(tmp_path / "server/requests.log") as log:
        client = mlflow.MlflowClient(address["MLFLOW_TRACKING_URI"])
        run = client.create_run(client.create_experiment("earlier"))
        client.log_text(run.info.run_id, "weights", "weights.txt")
        log.read()
        variables = address | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
        subprocess.run(
            [sys.executable, "-c", script], cwd=tmp_path, env=os.environ | variables, check=True, timeout=200
        )
        requests = [line for line in log if " HTTP/1" in line]
    assert requests and [line for line in requests if "GET " not in line and "/search " not in line] == []
