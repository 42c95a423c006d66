"""The metrics of NVIDIA's DCGM exporter: the signal that each one becomes, and the values that mean "no value"."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from keepstep.monitor.sources.nvml_readings import COUNTERS, HEAT, POWER_BRAKE

PREFIX = "DCGM_"
COUNTERS_FILE = "deploy/dcgm/counters.csv"

# DCGM reports "blank", "not found", "not supported" and "no permission" as numbers just above these.
_INT32_BLANK, _FP64_BLANK, _INT64_BLANK = 0x7FFFFFF0, 1 << 47, 0x7FFFFFFFFFFFFFF0
_BLANK_RANGE = 16
_ROUNDED_BLANKS = frozenset(float(f"{blank:g}") for blank in (_INT32_BLANK, _FP64_BLANK, _INT64_BLANK))


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """How to turn a metric into a signal.

    Attributes:
        how: One of value, flag, counter, code, or bits (true if any of `bits` is set).
        part: Suffix for the device name, such as "/memory".
        limits: Metrics that hold the value's limit. The first one present is used.
    """

    kind: str
    how: str = "value"
    part: str = ""
    limits: tuple[str, ...] = ()
    bits: int = 0


def _counter(kind: str) -> tuple[Metric, ...]:
    assert kind in COUNTERS
    return (Metric(kind=kind, how="counter"),)


_CLOCKS = (
    Metric(kind="clocks_thermal", how="bits", bits=HEAT),
    Metric(kind="clocks_power", how="bits", bits=POWER_BRAKE),
)
_GPU_LIMITS = ("DCGM_FI_DEV_SLOWDOWN_TEMP", "DCGM_FI_DEV_GPU_MAX_OP_TEMP")
_MEMORY_LIMITS = ("DCGM_FI_DEV_MEM_MAX_OP_TEMP",)
_LINKS = _counter("nvlink_errors")

COLLECT_S = 30.0  # the exporter's default interval, by which its values may lag
XID = "DCGM_FI_DEV_XID_ERRORS"
LIMITS = frozenset({*_GPU_LIMITS, *_MEMORY_LIMITS})
# These can outlive the GPU that they describe, so they do not show that it still responds.
STATIC = LIMITS | {XID, "DCGM_FI_DEV_VGPU_LICENSE_STATUS"}
METRICS: Mapping[str, tuple[Metric, ...]] = {
    XID: (Metric(kind="xid", how="code"),),
    "DCGM_FI_DEV_GPU_TEMP": (Metric(kind="temperature", limits=_GPU_LIMITS),),
    "DCGM_FI_DEV_MEMORY_TEMP": (Metric(kind="temperature", part="/memory", limits=_MEMORY_LIMITS),),
    "DCGM_FI_DEV_ROW_REMAP_PENDING": (Metric(kind="row_remap_pending", how="flag"),),
    "DCGM_FI_DEV_ROW_REMAP_FAILURE": (Metric(kind="row_remap_failed", how="flag"),),
    "DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS": _counter("rows_uncorrectable"),
    "DCGM_FI_DEV_CORRECTABLE_REMAPPED_ROWS": _counter("rows_correctable"),
    "DCGM_FI_DEV_CLOCK_THROTTLE_REASONS": _CLOCKS,
    "DCGM_FI_DEV_CLOCKS_EVENT_REASONS": _CLOCKS,  # newer name
    "DCGM_FI_DEV_ECC_DBE_VOL_TOTAL": _counter("ecc_volatile"),
    "DCGM_FI_DEV_ECC_DBE_AGG_TOTAL": _counter("ecc_aggregate"),
    "DCGM_FI_DEV_PCIE_REPLAY_COUNTER": _counter("pcie_replays"),
    "DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL": _LINKS,
    "DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL": _LINKS,
    "DCGM_FI_DEV_NVLINK_ERROR_DL_RECOVERY": _LINKS,
    # NVLink 5 (Blackwell)
    "DCGM_FI_DEV_NVLINK_COUNT_RX_ERRORS": _LINKS,
    "DCGM_FI_DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS": _LINKS,
    "DCGM_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS": _LINKS,
}
# The exporter uses the names on the left from release 4.9.0 on.
EARLIER_NAMES: Mapping[str, str] = {
    "DCGM_FI_DEV_MEMORY_TEMP_CELSIUS": "DCGM_FI_DEV_MEMORY_TEMP",
    "DCGM_FI_DEV_GPU_TEMP_CELSIUS": "DCGM_FI_DEV_GPU_TEMP",
    "DCGM_FI_DEV_MEMORY_MAX_OP_TEMP_CELSIUS": "DCGM_FI_DEV_MEM_MAX_OP_TEMP",
    "DCGM_FI_DEV_GPU_MAX_OP_TEMP_CELSIUS": "DCGM_FI_DEV_GPU_MAX_OP_TEMP",
    "DCGM_FI_DEV_GPU_TEMP_SLOWDOWN_CELSIUS": "DCGM_FI_DEV_SLOWDOWN_TEMP",
    "DCGM_FI_DEV_PCIE_REPLAY_TOTAL": "DCGM_FI_DEV_PCIE_REPLAY_COUNTER",
    "DCGM_FI_DEV_XID_ERROR": "DCGM_FI_DEV_XID_ERRORS",
    "DCGM_FI_DEV_ROW_REMAP_UNCORRECTABLE_TOTAL": "DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS",
    "DCGM_FI_DEV_ROW_REMAP_CORRECTABLE_TOTAL": "DCGM_FI_DEV_CORRECTABLE_REMAPPED_ROWS",
    "DCGM_FI_DEV_ROW_REMAP_FAILED": "DCGM_FI_DEV_ROW_REMAP_FAILURE",
    "DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_TOTAL": "DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL",
    "DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_TOTAL": "DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL",
    "DCGM_FI_DEV_NVLINK_RECOVERY_TOTAL": "DCGM_FI_DEV_NVLINK_ERROR_DL_RECOVERY",
    "DCGM_FI_DEV_NVLINK_RX_ERROR_TOTAL": "DCGM_FI_DEV_NVLINK_COUNT_RX_ERRORS",
    "DCGM_FI_DEV_NVLINK_INTEGRITY_ERROR_TOTAL": "DCGM_FI_DEV_NVLINK_COUNT_LOCAL_LINK_INTEGRITY_ERRORS",
    "DCGM_FI_DEV_NVLINK_RECOVERY_EVENT_TOTAL": "DCGM_FI_DEV_NVLINK_COUNT_LINK_RECOVERY_EVENTS",
}


def is_blank(name: str, value: float) -> bool:
    """Return whether a sample holds one of DCGM's markers for "no value" instead of a measurement."""
    if not name.upper().startswith(PREFIX):
        return False
    if name in METRICS or name in LIMITS:
        # No health reading is negative or this large. Other fields, such as byte counts, can be.
        return not 0 <= value < min(_ROUNDED_BLANKS)
    return (
        value >= _INT64_BLANK
        or value in _ROUNDED_BLANKS
        or any(blank <= value < blank + _BLANK_RANGE for blank in (_INT32_BLANK, _FP64_BLANK))
    )


def absent_metrics(exported: Collection[str]) -> list[str]:
    """Return one metric for each signal or limit that none of the `exported` metrics provides."""
    alternatives: dict[tuple[Metric, ...], list[str]] = {}
    for name, metrics in METRICS.items():
        if name != XID:  # not exported before a GPU's first Xid
            alternatives.setdefault(metrics, []).append(name)
    groups = (*alternatives.values(), _GPU_LIMITS, _MEMORY_LIMITS)
    return [names[0] for names in groups if not any(name in exported for name in names)]
