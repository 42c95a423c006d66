"""MLflow. Start with `tracking`. `private_store` serves warm-ups and drills, and `stored_runs` a replacement.

Tests: `tests/stacks/test_mlflow.py`.
"""

from keepstep.transparent.external.service import integration_for
from keepstep.transparent.integrations.mlflow.threads import MlflowSystemMetrics, MlflowTelemetry
from keepstep.transparent.integrations.mlflow.tracking import MlflowTracking

INTEGRATIONS = (
    integration_for(
        MlflowTracking,
        MlflowSystemMetrics,
        MlflowTelemetry,
        name="MLflow",
        distributions=("mlflow", "mlflow-skinny"),
        tested=("3.19",),
        purpose="A replacement continues the runs, with each metric once. Warm-ups and drills log to memory.",
    ),
)
