"""DeepSpeed: the native state of its CPU optimizer, its scratch buffers and the layout of its shards.

Tests: `tests/stacks/test_deepspeed.py`, `tests/stacks/test_offload.py` and `tests/stacks/test_export.py`.
"""

from keepstep.patching.declarations import Adapter, Integration, lazy_installer
from keepstep.transparent.integrations import fused_adam

INTEGRATIONS = (
    Integration(
        name="DeepSpeed",
        distributions=("deepspeed",),
        tested=("0.20",),
        purpose="Carries the state of its CPU optimizer, mirrors its `FusedAdam` by gradients, skips its scratch "
        "buffers, and names its shards for export.",
        adapters=(
            fused_adam.DEEPSPEED_ADAPTER,
            Adapter(
                module="deepspeed.ops.adam.cpu_adam",
                targets=("DeepSpeedCPUAdam.__init__",),
                install=lazy_installer(f"{__name__}.cpu_adam:install"),
                consequence="recoveries with CPU offload are unverified",
            ),
            Adapter(
                module="deepspeed.runtime.engine",
                targets=("DeepSpeedEngine",),
                install=lazy_installer(f"{__name__}.shards:install"),
                consequence="steps copy more memory, and the weights cannot be exported from a checkpoint",
            ),
        ),
    ),
)
