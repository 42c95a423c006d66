"""The released import path of `keepstep.model_aware.step`."""

from keepstep.model_aware.step import Step

__all__ = ["Step"]
