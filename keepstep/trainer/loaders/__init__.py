"""Resumable iteration over streams and Accelerate's loaders. `keepstep.trainer.data` covers map-style datasets."""
