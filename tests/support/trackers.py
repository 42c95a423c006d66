"""Read what TensorBoard and Weights & Biases have logged."""

from __future__ import annotations

import json
from pathlib import Path

from keepstep.transparent.integrations.wandb import transaction_log

# No test may reach a server.
WANDB_OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_SILENT": "true"}


def tensorboard_scalars(root: Path) -> dict[tuple[str, str], list[tuple[int, float]]]:
    """Return the steps and values under `root`, by run directory and tag."""
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    scalars: dict[tuple[str, str], list[tuple[int, float]]] = {}
    for path in root.rglob("events.out.tfevents.*"):
        for event in LegacyEventFileLoader(str(path)).Load():
            for value in event.summary.value:
                if value.HasField("simple_value"):
                    key = (str(path.parent.relative_to(root)), value.tag)
                    scalars.setdefault(key, []).append((event.step, value.simple_value))
    return {key: sorted(points) for key, points in scalars.items()}


def wandb_records(root: Path) -> list:
    """Return the records of the run under `root`, which must be the only one and have one log."""
    from wandb.proto.wandb_internal_pb2 import Record

    (run,) = root.glob("wandb/*run-*")
    (log,) = run.glob("*.wandb")
    return [Record.FromString(data) for data in transaction_log.read(str(log))]


def wandb_rows(root: Path) -> list[tuple[int, dict]]:
    """Return the run's steps with their values."""
    rows = []
    for record in wandb_records(root):
        if record.HasField("history"):
            items = {item.key or ".".join(item.nested_key): item.value_json for item in record.history.item}
            values = {key: json.loads(value) for key, value in items.items() if not key.startswith("_")}
            rows.append((record.history.step.num, values))
    return rows


def event_file_points(path: Path | str, tag: str) -> list[tuple[int, float]]:
    """Return the steps and values that TensorBoard reads from one file, in their order there."""
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    return [
        (event.step, value.simple_value)
        for event in LegacyEventFileLoader(str(path)).Load()
        for value in event.summary.value
        if value.tag == tag
    ]
