"""Pure state machines that make the decisions about a job. They use no clock, I/O, randomness or torch.

Start with `job/machine.py`, the controller's machine, which turns `events/` into the actions of `actions.py`.
Its state is in `state/job_state.py`, and `job/decisions.py` selects the rules for each phase. A worker's side
of the protocol is `worker/machine.py`.

Tests: `tests/unit/core/`, `tests/sim/`, `tests/model/` and `tests/scenarios/`.
"""
