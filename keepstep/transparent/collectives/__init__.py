"""Process groups whose collectives stay pending after a failure, and are replayed in the next generation."""

from keepstep.transparent.collectives.service import Collectives, install

__all__ = ["Collectives", "install"]
