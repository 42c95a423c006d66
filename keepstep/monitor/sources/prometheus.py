"""Health source that scrapes a Prometheus exporter: NVIDIA's DCGM exporter, or any other with configured
metrics.

GPUs are matched by UUID if the local driver reports UUIDs, and by index otherwise. This does not query a
Prometheus server.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.monitor.gpus import cards
from keepstep.monitor.readers import fetch_text
from keepstep.monitor.source import NotHereError, Place, Rises, judged
from keepstep.monitor.sources.kernel import severity_of_xid
from keepstep.monitor.sources.nvml import HEAT, KINDS, POWER_BRAKE, REPLAYS

MAX_DEVICE = 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """How to turn a metric into a signal.

    Attributes:
        how: One of value, flag, counter, code, or bits (true if any of `bits` is set).
        part: Suffix for the device name, such as "/memory".
        limits: Metrics that hold the value's limit. The first one present is used.
        warn_increase: The increase of a counter that triggers a warning.
    """

    kind: str
    how: str = "value"
    part: str = ""
    limits: tuple[str, ...] = ()
    warn_increase: int = 1
    bits: int = 0


_CLOCKS = (
    Metric(kind="clocks_thermal", how="bits", bits=HEAT),
    Metric(kind="clocks_power", how="bits", bits=POWER_BRAKE),
)
_GPU_LIMITS = ("DCGM_FI_DEV_SLOWDOWN_TEMP", "DCGM_FI_DEV_GPU_MAX_OP_TEMP")
_MEMORY_LIMITS = ("DCGM_FI_DEV_MEM_MAX_OP_TEMP",)
_LINKS = Metric(kind="nvlink_errors", how="counter")
DCGM: Mapping[str, tuple[Metric, ...]] = {
    "DCGM_FI_DEV_XID_ERRORS": (Metric(kind="xid", how="code"),),
    "DCGM_FI_DEV_GPU_TEMP": (Metric(kind="temperature", limits=_GPU_LIMITS),),
    "DCGM_FI_DEV_MEMORY_TEMP": (Metric(kind="temperature", part="/memory", limits=_MEMORY_LIMITS),),
    "DCGM_FI_DEV_ROW_REMAP_PENDING": (Metric(kind="row_remap_pending", how="flag"),),
    "DCGM_FI_DEV_ROW_REMAP_FAILURE": (Metric(kind="row_remap_failed", how="flag"),),
    "DCGM_FI_DEV_CLOCKS_EVENT_REASONS": _CLOCKS,
    "DCGM_FI_DEV_CLOCK_THROTTLE_REASONS": _CLOCKS,  # older name
    "DCGM_FI_DEV_ECC_DBE_VOL_TOTAL": (Metric(kind="ecc_volatile", how="counter"),),
    "DCGM_FI_DEV_ECC_DBE_AGG_TOTAL": (Metric(kind="ecc_aggregate", how="counter"),),
    "DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL": (_LINKS,),
    "DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL": (_LINKS,),
    "DCGM_FI_DEV_PCIE_REPLAY_COUNTER": (Metric(kind="pcie_replays", how="counter", warn_increase=REPLAYS),),
}


@dataclass(frozen=True, slots=True)
class _Sample:
    name: str
    device: str
    card: GpuIdentity | None
    value: float
    counter: bool


class PrometheusSource:
    """Scrapes the URL or file `where`. `metrics` maps additional metric names to signal kinds."""

    name = "prometheus"
    needs = "an exporter: `url` or `file` in `[sources.prometheus]`"
    interval_s = 10.0
    kinds: Mapping[str, str] = {
        "xid": "a GPU's last Xid, reported when it changes",
        "temperature": "GPU and memory temperature in °C, compared with the exporter's limits",
        **KINDS,
        "*": "the metrics listed in `metrics`; a counter warns on an increase, a gauge is left to your rules",
    }

    def __init__(self, place: Place, where: str, metrics: Mapping[str, str] | None = None) -> None:
        self._place = place
        self._where = where
        own = {name.removesuffix("_total"): (Metric(kind=kind),) for name, kind in (metrics or {}).items()}
        self._metrics = {**DCGM, **own}
        self._rises = Rises()
        self._codes: dict[str, int] = {}
        self._cards: tuple[GpuIdentity, ...] = ()

    def start(self) -> None:
        if not self._where:
            raise NotHereError("the address of an exporter (url or file in [sources.prometheus])")
        self._cards = cards()

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        samples = list(self._samples(fetch_text(self._where)))
        at = {(sample.name, sample.device): sample.value for sample in samples}
        counted: defaultdict[tuple[Metric, str], float] = defaultdict(float)  # summed over links and metrics
        holders: dict[tuple[Metric, str], GpuIdentity | None] = {}
        for sample in samples:
            for metric in self._metrics.get(sample.name, ()):
                if metric.how == "counter" or (metric.how == "value" and sample.counter):
                    counted[metric, sample.device] += sample.value
                    holders[metric, sample.device] = sample.card
                elif (signal := self._signal(metric, sample, at)) is not None:
                    yield signal
        for sample in samples:
            # A GPU that has never had an Xid may not export that metric yet.
            self._codes.setdefault(sample.device, 0)
        for (metric, device), value in counted.items():
            severity = (
                "warn" if self._rises.rose((metric.kind, device), value) >= metric.warn_increase else "info"
            )
            yield self._make_signal(
                metric, device, holders[metric, device], severity, value=value, counter=True
            )

    def _signal(
        self, metric: Metric, sample: _Sample, at: Mapping[tuple[str, str], float]
    ) -> SignalSeen | None:
        value = sample.value
        match metric.how:
            case "code":
                code, before = int(value), self._codes.get(sample.device)
                self._codes[sample.device] = code
                if before in (None, code) or not code:  # ignore an Xid from before monitoring started
                    return None
                return self._make_signal(metric, sample.device, sample.card, severity_of_xid(code), code=code)
            case "flag" | "bits":
                on = bool(int(value) & metric.bits) if metric.bits else bool(value)
                return self._make_signal(
                    metric, sample.device, sample.card, "warn" if on else "info", value=1.0 if on else 0.0
                )
            case _:
                limit = next(
                    (at[name, sample.device] for name in metric.limits if at.get((name, sample.device))), None
                )
                severity = "info" if limit is None else judged(value, limit)
                return self._make_signal(
                    metric, sample.device, sample.card, severity, value=value, limit=limit
                )

    def _make_signal(
        self,
        metric: Metric,
        device: str,
        card: GpuIdentity | None,
        severity: str,
        *,
        value: float | None = None,
        limit: float | None = None,
        code: int | None = None,
        counter: bool = False,
    ) -> SignalSeen:
        signal = SignalSeen(
            node=self._place.node,
            source=self.name,
            kind=metric.kind,
            severity=severity,
            device=device + metric.part,
            value=value,
            limit=limit,
            code=code,
            counter=counter,
        )
        return signal if card is None else self._place.about(card, signal)

    def _samples(self, text: str) -> Iterable[_Sample]:
        """Yield the samples about this machine's GPUs or about no GPU. Raises ValueError if the text is
        malformed.
        """
        from prometheus_client.parser import text_string_to_metric_families

        wanted = {*self._metrics, *_GPU_LIMITS, *_MEMORY_LIMITS}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                name, labels = sample.name.removesuffix("_total"), sample.labels
                if name not in wanted or not math.isfinite(sample.value):
                    continue
                number, uuid = labels.get("gpu", ""), labels.get("UUID", "")
                card = None
                if number.isdecimal():
                    card = GpuIdentity(index=int(number), uuid=uuid)
                    if uuid and any(item.uuid for item in self._cards):
                        card = next((item for item in self._cards if item.uuid == uuid), None)
                        if card is None:
                            continue  # the exporter sees GPUs that this container does not have
                    part = f".{labels['GPU_I_ID']}" if labels.get("GPU_I_ID") else ""
                    device = f"gpu{card.index}{part}"
                else:
                    device = ",".join(f"{key}={value}" for key, value in sorted(labels.items()))[:MAX_DEVICE]
                yield _Sample(name, device, card, float(sample.value), family.type == "counter")
