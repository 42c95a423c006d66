"""Events about hardware, network and timing health."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from keepstep.core.message import AgentEvent, Event, message
from keepstep.core.overhead import OverheadTimed

SEVERITIES = ("info", "warn", "critical")
# The fields of `SignalSeen` by type, for parsing JSON.
SIGNAL_TEXT_FIELDS = ("node", "source", "kind", "severity", "device", "detail", "whose")
SIGNAL_INT_FIELDS = ("slot", "code")
SIGNAL_FLOAT_FIELDS = ("value", "limit", "age_s")
SIGNAL_BOOL_FIELDS = ("counter",)
# Values of `SignalSeen.whose` for a device that is not known to belong to the job.
OTHERS = "others"  # no slot uses it: the signal is displayed but not acted on
UNKNOWN = "unknown"  # ownership is unknown: the policy alerts but leaves ranks alone


@message("SignalSeen")
class SignalSeen(Event):
    """A health source on `node` reported a signal. The policy decides how to respond.

    Attributes:
        source: nvml, kernel, prometheus, infiniband, host, slurm, kubernetes, report, straggler or network.
        kind: The source's name for the signal, such as "xid", "temperature" or "ecc_volatile".
        slot: The affected slot, or None for the whole node.
        device: The source's name for the device, such as "gpu3" or "mlx5_0/1".
        value: The reading, if any, in the base unit of its kind. `limit` uses the same unit.
        code: An error code, such as an Xid.
        age_s: How long ago the signal was observed. For an error code, how long ago it may have occurred.
        whose: Empty for the job's own devices, otherwise OTHERS or UNKNOWN.
        counter: The value only increases, so an unchanged reading does not cancel an earlier increase.
    """

    node: str
    source: str
    kind: str
    severity: str
    slot: int | None = None
    device: str = ""
    value: float | None = None
    limit: float | None = None
    code: int | None = None
    detail: str = ""
    age_s: float = 0.0
    whose: str = ""
    counter: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkRated(Event):
    """The fleet monitor finished a window. `impaired` maps each node behind a bad link to the loss there."""

    impaired: Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class OverheadMeasured(Event):
    """The controller has combined the nodes' reports on a window of steps."""

    window: OverheadTimed


@message("ComputeTimed")
class ComputeTimed:
    """A rank's recent compute time per step, excluding time spent waiting for other ranks.

    `steps` is the number of steps that its worker has completed. `compute_s` (the median) and `scatter_s` (a
    robust standard deviation) cover the last `window` of them.
    """

    rank: int
    slot: int
    steps: int
    window: int
    compute_s: float
    scatter_s: float


@message("HealthSeen")
class HealthSeen(AgentEvent):
    """Recent readings of a node's health sources. Those of severity "info" are only displayed.

    The controller compares the compute times in `timed` with those of other nodes. `overhead` covers the steps
    since the node's last report of it.
    """

    node: str
    signals: tuple[SignalSeen, ...] = ()
    timed: tuple[ComputeTimed, ...] = ()
    overhead: OverheadTimed | None = None
