"""What a test can do to a running job. The entries of a plan happen in order."""

from __future__ import annotations

import random
import signal
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

STEP = "step"  # a random moment between commit point `step` and shortly after the next one
EXIT = "exit"  # after the script's last line
# These hit the replacement of the previous kill's first rank, and ignore `step` and `ranks`.
WARM_UP = "warm-up"  # at its first step or mark inside the sandbox
RESTORE = "restore"  # a random moment shortly after that step, during the restore or the transfer
CATCH_UP = "catch-up"  # at its first step or mark outside the sandbox, before it has committed anything
OF_REPLACEMENT = (WARM_UP, RESTORE, CATCH_UP)


@dataclass(frozen=True, slots=True)
class Kill:
    """SIGKILL for some ranks at once.

    It is postponed until the previous recovery has ended, so leave about three steps between kills.

    Attributes:
        step: The least number of steps that are committed before the kill.
        at: One of the constants above, or the name of a `mark()` in the script.
        by: The rank that must reach the place. The default is the first of `ranks`.
        node: Also kill the agents of these ranks, and everything that they started.
        backup: With `node`, also kill the first backup node of each.
    """

    step: int = 0
    _: KW_ONLY
    ranks: tuple[int, ...] = (1,)
    at: str = STEP
    by: int | None = None
    node: bool = False
    backup: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    """Call `function(run_dir)` in a thread once `step` steps are committed, for example to migrate a rank.

    Until it returns, each step is delayed by `pace_s`, and the job cannot exit.
    """

    step: int
    function: Callable[[Path], object]
    pace_s: float = 0.25


@dataclass(frozen=True, slots=True)
class Stop:
    """Send a signal to all processes of the job once `step` steps are committed: by default, a power cut.

    Attributes:
        saved: Postpone it until there is a complete checkpoint of `step` or a later one.
        launcher_only: Signal only the launcher, as Kubernetes does.
        in_warm_up: Send it when a replacement warms up, whatever the step.
    """

    step: int
    _: KW_ONLY
    number: signal.Signals = signal.SIGKILL
    saved: bool = False
    launcher_only: bool = False
    in_warm_up: bool = False


def random_kills(count: int, *, steps: int, ranks: int, seed: int = 0) -> list[Kill]:
    """Return `count` kills spread over a job of `steps` steps. The ranks take turns, rank 0 first.

    None precedes the second commit, when a failure still restarts all ranks.
    """
    generator = random.Random(seed)
    width = (steps - 2) // max(count, 1)
    if width < 4:
        raise ValueError(f"{steps} steps are too few for {count} kills")
    return [Kill(2 + n * width + generator.randrange(width - 3), ranks=(n % ranks,)) for n in range(count)]
