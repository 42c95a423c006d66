"""Functions that TorchScript has compiled. `scripts/hooks.py` has its modules."""

import pytest

from tests.unit.transparent.snapshot.running import assert_restorable, write_script

pytestmark = pytest.mark.slow


def test_scripted_and_traced_functions_are_restored(tmp_path):
    source = """
        import torch

        @torch.jit.script
        def doubled(x):
            return 2 * x

        offset = torch.zeros(2)  # the trace holds it as a constant
        shifted = torch.jit.trace(lambda x: x + offset, torch.ones(2))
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
