"""Megatron-Core: its scratch buffers and the layout of its shards.

Tests: `tests/cuda/test_megatron.py`.
"""

from keepstep.patching.declarations import Adapter, Integration, lazy_installer

INTEGRATIONS = (
    Integration(
        name="Megatron-Core",
        distributions=("megatron-core",),
        tested=("0.16",),
        purpose="Skips other ranks' shards of its weights and gradients, and names its shards for export.",
        adapters=(
            Adapter(
                module="megatron.core.transformer.module",
                targets=("MegatronModule",),
                install=lazy_installer(f"{__name__}.shards:install"),
                consequence="steps copy more memory, and the weights cannot be exported from a checkpoint",
            ),
        ),
    ),
)
