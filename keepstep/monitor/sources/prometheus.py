"""Health source that scrapes a Prometheus exporter: NVIDIA's DCGM exporter, or any other with configured
metrics.

GPUs are matched by UUID if the local driver reports UUIDs, and by index otherwise. This does not query a
Prometheus server.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.core.devices import GpuIdentity
from keepstep.core.events import SignalSeen
from keepstep.core.policy.xids import severity_of_xid
from keepstep.monitor.counters import Absences, SummedCounter
from keepstep.monitor.gpus import cards
from keepstep.monitor.readers import fetch_text
from keepstep.monitor.source import NotHereError, Place, judged, one_line
from keepstep.monitor.sources import dcgm
from keepstep.monitor.sources.dcgm import Metric
from keepstep.monitor.sources.nvml_readings import COUNTERS, KINDS, CounterRule

MAX_DEVICE = 64
MAX_COUNTERS = 10_000
MISSING_AFTER = 2  # scrapes without a GPU while others are exported
ALL_MISSING_AFTER = 6  # scrapes without any GPU; a restarting exporter is empty for a while


@dataclass(frozen=True, slots=True)
class _Sample:
    """One sample. `series` tells apart a device's samples of one metric, and `value` is None if it is blank."""

    name: str
    device: str
    series: Hashable
    card: GpuIdentity | None
    value: float | None
    counter: bool


class PrometheusSource:
    """Scrapes the URL or file `where`. `metrics` maps additional metric names to signal kinds."""

    name = "prometheus"
    needs = "an exporter: `url` or `file` in `[sources.prometheus]`"
    interval_s = 10.0
    kinds: Mapping[str, str] = {
        "xid": "a GPU's last Xid, reported when it changes",
        "missing": "1 if the exporter has stopped reporting a GPU",
        "temperature": "GPU and memory temperature in °C, compared with the exporter's limits",
        **KINDS,
        "*": "the metrics listed in `metrics`; a counter warns on an increase, a gauge is left to your rules",
    }

    def __init__(self, place: Place, where: str, metrics: Mapping[str, str] | None = None) -> None:
        self._place = place
        self._where = where
        self._own = {_canonical(name): name for name in metrics or {}}
        own = {_canonical(name): (Metric(kind=kind),) for name, kind in (metrics or {}).items()}
        self._metrics = {**dcgm.METRICS, **own}
        self._cards: tuple[GpuIdentity, ...] = ()
        self._counters: dict[tuple[Metric, str], SummedCounter] = {}
        self._codes: dict[str, set[int]] = {}
        self._gpus: dict[int, GpuIdentity] = {}  # every GPU that was ever exported
        self._absences = Absences()
        self._exported: set[str] = set()  # every metric that ever had a value
        self._absent: list[str] = []

    def start(self) -> None:
        if not self._where:
            raise NotHereError("the address of an exporter (url or file in [sources.prometheus])")
        self._cards = cards()

    def close(self) -> None:
        """Do nothing; this source holds no resources."""

    def poll(self, now_s: float) -> Iterator[SignalSeen]:
        samples = list(self._samples(fetch_text(self._where)))
        yield from self._xids(samples)
        yield from self._missing_gpus(samples)
        yield from self._readings(samples)
        yield from self._absent_metrics(samples)

    def _readings(self, samples: Sequence[_Sample]) -> Iterator[SignalSeen]:
        at = {(sample.name, sample.device): sample.value for sample in samples}
        counted: defaultdict[tuple[Metric, str], dict[Hashable, float]] = defaultdict(dict)
        holders = {sample.device: sample.card for sample in samples}
        for sample in samples:
            if (value := sample.value) is None:
                continue
            for metric in self._metrics.get(sample.name, ()):
                device = sample.device + metric.part
                if metric.how == "counter" or (metric.how == "value" and sample.counter):
                    counted[metric, sample.device][sample.name, sample.series] = value
                elif metric.how in ("flag", "bits"):
                    on = bool(int(value) & metric.bits if metric.bits else value)
                    yield self._signal(
                        metric.kind, device, sample.card, "warn" if on else "info", value=float(on)
                    )
                elif metric.how == "value":
                    limit = next(
                        filter(None, (at.get((name, sample.device)) for name in metric.limits)), None
                    )
                    severity = "info" if limit is None else judged(value, limit)
                    yield self._signal(metric.kind, device, sample.card, severity, value=value, limit=limit)
        for (metric, device), parts in counted.items():
            rule = COUNTERS[metric.kind] if metric.how == "counter" else CounterRule()
            counter = self._counters.pop((metric, device), SummedCounter(rule.lifetime))
            self._counters[metric, device] = counter
            if len(self._counters) > MAX_COUNTERS:
                del self._counters[next(iter(self._counters))]
            severity = judged(counter.update(parts), rule.warn_increase)
            yield self._signal(
                metric.kind,
                device + metric.part,
                holders[device],
                severity,
                value=counter.total,
                counter=True,
            )

    def _xids(self, samples: Sequence[_Sample]) -> Iterator[SignalSeen]:
        """Yield the Xids that are new. The gauge keeps a GPU's last Xid, however old it is."""
        codes: defaultdict[tuple[str, GpuIdentity | None], set[int]] = defaultdict(set)
        for sample in samples:
            is_xid = any(metric.how == "code" for metric in self._metrics.get(sample.name, ()))
            if is_xid and sample.value is not None:
                codes[sample.device, sample.card].add(int(sample.value))
        for (device, card), current in codes.items():
            before = self._codes.get(device, current)  # an Xid from before monitoring started is not new
            self._codes[device] = current
            for code in sorted(current - before - {0}):
                yield self._signal(
                    "xid", device, card, severity_of_xid(code), code=code, age_s=dcgm.COLLECT_S
                )
        for sample in samples:
            if sample.card is not None:  # until a GPU's first Xid, the gauge is blank or not exported
                self._codes.setdefault(sample.device, set())

    def _missing_gpus(self, samples: Sequence[_Sample]) -> Iterator[SignalSeen]:
        present = {
            sample.card.index: sample.card
            for sample in samples
            if sample.card is not None
            and sample.value is not None
            and sample.name.startswith(dcgm.PREFIX)
            and sample.name not in dcgm.STATIC
        }
        self._gpus |= present
        patience = MISSING_AFTER if present else ALL_MISSING_AFTER
        for index, card in self._gpus.items():
            if severity := self._absences.severity(index, present=index in present, patience=patience):
                gone = index not in present
                detail = "the exporter no longer reports this GPU" if gone else ""
                yield self._signal("missing", f"gpu{index}", card, severity, value=float(gone), detail=detail)

    def _absent_metrics(self, samples: Sequence[_Sample]) -> Iterator[SignalSeen]:
        """Report the metrics that the exporter has never had, whenever that list changes."""
        self._exported |= {sample.name for sample in samples if sample.value is not None}
        absent = [name for short, name in self._own.items() if short not in self._exported]
        advice = "check `metrics` in [sources.prometheus]"
        expects_dcgm = not self._own or any(name.startswith(dcgm.PREFIX) for name in self._exported)
        if expects_dcgm and (lacking := dcgm.absent_metrics(self._exported)):
            absent += lacking
            advice = f"start the DCGM exporter with {dcgm.COUNTERS_FILE}, unless the GPU lacks them"
        if absent != self._absent:
            self._absent = absent
            detail = (
                f"absent metrics ({advice}): {', '.join(absent)}" if absent else "all metrics are exported"
            )
            yield self._signal(
                "source", "metrics", None, "info", value=float(len(absent)), detail=one_line(detail)
            )

    def _signal(
        self, kind: str, device: str, card: GpuIdentity | None, severity: str, **more: Any
    ) -> SignalSeen:
        signal = SignalSeen(
            node=self._place.node, source=self.name, kind=kind, severity=severity, device=device, **more
        )
        return signal if card is None else self._place.about(card, signal)

    def _samples(self, text: str) -> Iterator[_Sample]:
        """Yield the samples about this machine's GPUs or about no GPU. Raises ValueError if the text is
        malformed.
        """
        from prometheus_client.parser import text_string_to_metric_families

        by_uuid = {card.uuid: card for card in self._cards if card.uuid}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                name, labels = _canonical(sample.name), sample.labels
                from_dcgm = name.startswith(dcgm.PREFIX)
                if not from_dcgm and name not in self._metrics:
                    continue
                number, uuid = labels.get("gpu", ""), labels.get("UUID", "")
                card = None
                if number.isdecimal():
                    card = GpuIdentity(index=int(number), uuid=uuid)
                    if uuid and by_uuid and (card := by_uuid.get(uuid)) is None:
                        continue  # the exporter sees GPUs that this container does not have
                    part = f".{labels['GPU_I_ID']}" if labels.get("GPU_I_ID") else ""
                    device = f"gpu{card.index}{part}"[:MAX_DEVICE]
                else:
                    device = ",".join(f"{key}={value}" for key, value in sorted(labels.items()))[:MAX_DEVICE]
                # DCGM repeats a GPU's sample for every pod or job that uses it, with other labels.
                series = labels.get("nvlink") if from_dcgm and card else tuple(sorted(labels.items()))
                known = abs(sample.value) < math.inf and not dcgm.is_blank(name, sample.value)
                value = float(sample.value) if known else None
                yield _Sample(name, device, series, card, value, family.type == "counter")


def _canonical(metric: str) -> str:
    """Return one name for all spellings of a metric."""
    name = metric.removesuffix("_total")
    return dcgm.EARLIER_NAMES.get(name, name)
