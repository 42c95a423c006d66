"""Transparent mode: protects an unmodified script by snapshots of its stack and heap.

Each `optimizer.step()` is a commit point, at which every rank stores a snapshot. When a rank is lost, the
others wait in their collectives. A spare that has run the script's setup in a sandbox restores the snapshot,
receives the tensors from a replica or a mirror, and repeats the interrupted step.

Start with `hooks.py`, where the script enters Keepstep. Then read `commit/coordinator.py` for a healthy rank,
`takeover/recovery.py` for a survivor, and `takeover/sequence.py` for a spare. README.md explains the design.

- `startup/` has the entry modules, and `process/` the access to the script's interpreter.
- `snapshot/`, `tensors/` and `loaders/` capture and restore a rank's state.
- `collectives/` replays communication after a failure.
- `sandbox/`, `journal/`, `undo/` and `external/` keep repeated code from repeating its effects.
- `census/` and `drill/` check that a recovery would be exact, before one is needed.
- `mirroring/` protects state that has no replica.
- `checkpointing/` and `changes/` resume a job in a later run.
- `integrations/` supports other people's libraries.

Tests: `tests/unit/transparent/`, `tests/transparent/` and `tests/stacks/`.
"""
