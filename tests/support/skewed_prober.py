"""A prober with a wrong clock. Pass `command(...)` to `ProberProcess`, and compare with `Skew.error_ns`."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from keepstep.monitor.network.probing.child import main


@dataclass(frozen=True)
class Skew:
    """A clock that is `offset_ns` ahead at the true time `epoch_ns`. Each step is (true time, size) in ns."""

    offset_ns: int = 0
    drift_ppb: float = 0.0
    epoch_ns: int = 0
    steps: Sequence[tuple[int, int]] = ()

    def __post_init__(self) -> None:
        if self.drift_ppb and not self.epoch_ns:
            raise ValueError("a drift needs epoch_ns, such as time.time_ns()")

    def error_ns(self, true_ns: int) -> int:
        error_ns = self.offset_ns + round((true_ns - self.epoch_ns) * self.drift_ppb * 1e-9)
        for at_ns, size_ns in self.steps:
            if true_ns >= at_ns:
                error_ns += size_ns
        return error_ns

    def __call__(self, true_ns: int) -> int:
        return true_ns + self.error_ns(true_ns)


def command(skew: Skew) -> list[str]:
    return [sys.executable, "-P", __file__, json.dumps(asdict(skew))]


if __name__ == "__main__":
    sys.exit(main(clock=Skew(**json.loads(sys.argv[1]))))
