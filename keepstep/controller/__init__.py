"""The job's controller, which does the I/O for the state machine in `keepstep.core.job`.

Start with `controller.py`, whose loop receives an event, steps the machine and executes its actions.
`persistence.py` writes decisions to the ledger before they are executed.

Tests: `tests/unit/controller/`.
"""
