"""Code that TorchScript has compiled. `scripts/hooks.py` has the state of its modules.

PyTorch 2.16 has the compiler only under its private names, so the tests use those.
"""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, record, restore, write_script

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_scripted_and_traced_functions_are_restored(tmp_path):
    source = """
        import torch

        @torch.jit._script.script
        def doubled(x):
            return 2 * x

        offset = torch.zeros(2)  # the trace holds it as a constant
        shifted = torch.jit._trace.trace(lambda x: x + offset, torch.ones(2))
        first, second = doubled, shifted
        seen = []
        for step in range(3):
            commit()
            offset += 1
            seen.append(first(second(torch.ones(2))).tolist())
            first, second = second, first
        report(seen)
    """
    assert_restorable(write_script(tmp_path, source), tmp_path)


@pytest.mark.extended
@pytest.mark.parametrize(
    "code", ["lambda x: x * scale", "lambda x: x + offset", "Scaled()"], ids=["number", "tensor", "module"]
)
def test_trace_with_another_constant_in_the_replacement_is_reported(tmp_path, code):
    source = f"""
        import os, torch

        scale = 1.0 if os.path.exists("0000.pages") else 2.0
        offset = torch.full((2,), scale)

        class Scaled(torch.nn.Module):
            def forward(self, x):
                return x * scale

        traced = torch.jit._trace.trace({code}, torch.ones(2))
        commit()
        report((heap.assumptions.unverified, traced)[0])
    """
    script = write_script(tmp_path, source)
    assert record(script, tmp_path)["problems"] == []
    reason = restore(script, tmp_path)[0]["outcome"]
    assert reason.startswith("'traced") and "TorchScript has compiled other operations or constants" in reason
