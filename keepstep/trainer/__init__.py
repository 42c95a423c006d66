"""The released import paths of `keepstep.model_aware`."""
