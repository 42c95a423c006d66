"""Tells what caused an exception in a worker: a lost peer, the hardware, storage, the script or Keepstep.

Tests: `tests/unit/worker/process/errors/`.
"""
