"""Process groups whose collectives stay pending after a failure, and are replayed in the next generation."""

from keepstep.transparent.collectives.objects import install
from keepstep.transparent.collectives.service import Collectives

__all__ = ["Collectives", "install"]
