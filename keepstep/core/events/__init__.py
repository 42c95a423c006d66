"""Events that `JobMachine.step(event, now_s)` accepts, produced by the controller and the simulator.

Events are past-tense facts, timed by the caller's clock. Two fields recur: `step` is the number of steps that
one worker has committed, and `published` is the number that all ranks are known to have committed.

To add an event, declare it in one of these modules as `keepstep.core.message` describes, and handle it in
`keepstep.core.job.machine`.

Tests: `tests/unit/core/test_message.py` and `tests/unit/wire/test_schema.py`.
"""

# ruff: noqa: F403

from keepstep.core.events.checkpoints import *
from keepstep.core.events.health import *
from keepstep.core.events.lifecycle import *
from keepstep.core.events.nodes import *
from keepstep.core.events.progress import *
from keepstep.core.events.recovery import *
from keepstep.core.events.scheduling import *
from keepstep.core.events.verification import *
from keepstep.core.message import Event as Event
