"""The launches and bytes that step_cost.py charges for an operator."""

import pytest
import torch

from benchmarks.support.kernel_costs import cost_of

aten = torch.ops.aten
BLOCK = 65536


def floats(*shape):
    return torch.empty(shape, device="meta")


def cost(op, *args, **kwargs):
    return cost_of(op, args, kwargs, op(*args, **kwargs))


@pytest.mark.parametrize(
    ("op", "args", "kwargs", "elements"),
    [
        (aten.add_.Tensor, (floats(100), floats(100)), {}, 300),
        (aten.copy_.default, (floats(100), floats(100)), {}, 200),
        (aten.sum.dim_IntList, (floats(20, 5), [0]), {}, 105),
        (aten.sum.IntList_out, (floats(20, 5), [0]), {"out": floats(5)}, 105),
        (aten.mul.Tensor, (floats(100), floats(1).expand(100)), {}, 201),
        (aten.index_select.default, (floats(1000, 5), 0, floats(2).int()), {}, 22),
    ],
)
def test_plain_operator_is_one_launch_that_moves_its_inputs_and_outputs(op, args, kwargs, elements):
    assert cost(op, *args, **kwargs) == (1, 4 * elements)


@pytest.mark.parametrize(
    ("sizes", "launches"),
    [([8] * 64, 1), ([8] * 65, 2), ([320 * BLOCK], 1), ([320 * BLOCK + 1], 2), ([0] * 100 + [8], 1)],
)
def test_foreach_operator_has_a_limit_of_tensors_and_of_blocks_per_launch(sizes, launches):
    tensors = list(map(floats, sizes))
    assert cost(aten._foreach_add_.List, tensors, tensors) == (launches, 12 * sum(sizes))


@pytest.mark.parametrize("odd", [floats(8, 16)[:, ::2], floats(8, 8).double()])
def test_foreach_operator_launches_for_each_tensor_if_one_is_unlike_the_others(odd):
    tensors = [*[floats(8, 8)] * 9, odd]
    assert cost(aten._foreach_add_.List, tensors, tensors).launches == 10


def test_foreach_reduction_has_a_second_launch():
    assert cost(aten._foreach_norm.Scalar, [floats(8)] * 110).launches == 2


@pytest.mark.parametrize(("count", "launches"), [(128, 1), (129, 2)])
def test_concatenation_has_a_limit_of_inputs_per_launch(count, launches):
    assert cost(aten.cat.default, [floats(8)] * count) == (launches, 2 * 32 * count)
