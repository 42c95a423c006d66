"""The estimated difference between a host's clock and the reference host's clock."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ClockEstimate:
    """A host's clock minus the reference's clock, as a line through one measurement.

    Times are integer nanoseconds since the Unix epoch, which a float would round to multiples of 256.

    Attributes:
        at_ns: The time of the measurement on the reference's clock.
        drift_ppb: The growth of the offset in nanoseconds per second.
        bound_ns: The largest possible error of `offset_ns`, however asymmetric the paths are.
        drift_bound_ppb: The largest possible error of `drift_ppb`, until a clock is slewed at another rate.
    """

    at_ns: int
    offset_ns: int
    drift_ppb: float
    bound_ns: int
    drift_bound_ppb: float = 0.0

    def offset_at(self, ns: int) -> int:
        """Return the offset when the reference's clock shows `ns`."""
        return self.offset_ns + round((ns - self.at_ns) * self.drift_ppb / 1e9)

    def bound_at(self, ns: int) -> int:
        """Return the error bound of `offset_at(ns)`, which grows with the distance from the measurement."""
        return self.bound_ns + round(abs(ns - self.at_ns) * self.drift_bound_ppb / 1e9)

    def to_reference(self, host_ns: int) -> int:
        """Return what the reference's clock showed when the host's clock showed `host_ns`."""
        elapsed_ns = host_ns - self.offset_ns - self.at_ns
        return self.at_ns + elapsed_ns - round(elapsed_ns * self.drift_ppb / (1e9 + self.drift_ppb))
