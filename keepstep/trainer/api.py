"""The released import path of `keepstep.model_aware.api`."""

from keepstep.model_aware.api import Run, init

__all__ = ["Run", "init"]
