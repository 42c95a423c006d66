"""mosaicml-streaming: its datasets continue on a replacement. Start with `datasets`.

Tests: `tests/stacks/test_mosaic.py`.
"""

from keepstep.patching.declarations import Adapter, Integration, lazy_installer
from keepstep.transparent.integrations.mosaic import requirements

_METHODS = (
    "__init__",
    "__iter__",
    "_resume",
    "load_state_dict",
    "evict_shard",
    "evict_coldest_shard",
    *requirements.INTERNALS,
)

INTEGRATIONS = (
    Integration(
        name="mosaicml-streaming",
        distributions=("mosaicml-streaming",),
        tested=(requirements.VERSION,),
        purpose="Replaces the shared memory of its datasets, so that a replacement can continue them.",
        declare=requirements.declare,
        adapters=(
            Adapter(
                module=requirements.MODULE,
                targets=(
                    *(f"StreamingDataset.{name}" for name in _METHODS),
                    *(
                        "SharedArray",
                        "Stream.get_shards",
                        "generate_work",
                        "get_index_basename",
                        "get_shm_prefix",
                    ),
                    "streaming.base.shared.prefix:_check_self",
                ),
                install=lazy_installer(f"{__name__}.datasets:install"),
                consequence="a job that reads a StreamingDataset is unprotected",
            ),
        ),
    ),
)
