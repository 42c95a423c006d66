"""Process groups whose collectives stay pending after a failure, and are replayed in the next generation.

Start with `service.py`, and see README.md.

Tests: `tests/unit/transparent/collectives/`, `tests/transparent/test_collectives.py` and
`tests/cuda/test_transparent.py`.
"""

from keepstep.transparent.collectives.group_factory import install
from keepstep.transparent.collectives.service import Collectives

__all__ = ["Collectives", "install"]
