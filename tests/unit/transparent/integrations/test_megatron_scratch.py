"""When Megatron's overlapped gather makes its weight buffers scratch. tests/cuda runs the real library."""

from types import SimpleNamespace
from unittest.mock import Mock

from keepstep.transparent.integrations.megatron.scratch import _MegatronScratch


def test_weights_are_kept_once_the_script_has_read_them_before_their_gather():
    layer = object()
    model = Mock(
        bucket_groups=[SimpleNamespace(param_gather_dispatched=False)],
        expert_parallel_bucket_groups=[],
        modules=lambda: [layer],
    )
    scratch = _MegatronScratch()
    assert scratch._will_gather(model)
    scratch.save_to_state_dict(Mock(), layer)
    assert not scratch._will_gather(model)
