"""Save and resume model-aware ranks with the storage in `keepstep.checkpoint`."""
