"""Options for the dashboard, metrics, the webhook and ledger signing."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any

from keepstep.agent.metrics_listener import MetricsAddress
from keepstep.config.addresses import Endpoint
from keepstep.config.auth import check_token, read_secret, read_token_file
from keepstep.errors import UsageError
from keepstep.ledger.signing import Signer

SECRET_VARIABLE = "KEEPSTEP_WEBHOOK_SECRET"


@dataclass(frozen=True, slots=True, kw_only=True)
class Telemetry:
    """A job's telemetry options.

    Attributes:
        webhook: The URL that receives incident notifications.
        secret: The secret that signs webhook requests.
        open_metrics: Whether loopback clients may read metrics without a token.
        signer: Signs the ledger heads.
        dashboard: Where the dashboard listens; None if it is off.
    """

    webhook: str | None = None
    secret: str | None = None
    open_metrics: bool = False
    signer: Signer | None = None
    dashboard: Endpoint | None = None

    def __repr__(self) -> str:
        secret = "given" if self.secret else None
        return f"Telemetry(webhook={self.webhook}, secret={secret}, open_metrics={self.open_metrics})"


def resolve_telemetry(settings: Mapping[str, Any], environ: MutableMapping[str, str]) -> Telemetry:
    """Load and validate the telemetry options. Raises UsageError.

    Removes the webhook secret from `environ`, so that child processes do not inherit it.
    """
    direct = environ.pop(SECRET_VARIABLE, None)
    path = settings["webhook_secret_file"]
    if direct is not None and path is not None:
        raise UsageError(f"{SECRET_VARIABLE} and --webhook-secret-file are both given: use only one")
    if (direct is not None or path is not None) and settings["webhook"] is None:
        raise UsageError("a webhook secret is set but --webhook is missing")
    secret = check_token(direct, SECRET_VARIABLE) if direct is not None else None
    if path is not None:
        secret = read_token_file(path)
    key = settings["ledger_key"]
    return Telemetry(
        webhook=settings["webhook"],
        secret=secret,
        open_metrics=settings["open_metrics"],
        signer=None if key is None else Signer(read_secret(key, "the key file"), f"the key file {key}"),
        dashboard=None if settings["dashboard"] == "off" else settings["dashboard"],
    )


def resolve_metrics(settings: Mapping[str, Any]) -> MetricsAddress | None:
    """Return where this node's agent serves Prometheus metrics, or None if it does not."""
    if settings["metrics_port"] is None:
        return None
    return MetricsAddress(
        port=settings["metrics_port"], host=settings["metrics_bind"], open=settings["open_metrics"]
    )
