"""Which calls may run on scratch buffers, and whose results the ranks share."""

import pytest
import torch
import torch.distributed as dist

from keepstep.transparent.collectives.operations.calls import MAX_SHARED_GATHER_BYTES, CollectiveCall

MATRIX = torch.zeros(4, 4)
CONJUGATE = torch.zeros(1, dtype=torch.complex64).conj()


def call(name, *tensors, rank=0):
    options = dist.BroadcastOptions() if name == "broadcast" else dist.AllreduceOptions()
    return CollectiveCall(name, (*tensors, options), rank, nccl=False)


@pytest.mark.parametrize(
    ("name", "tensors", "fits"),
    [
        pytest.param("allreduce", [[MATRIX.T]], True, id="transposed in place"),
        pytest.param("allreduce", [[MATRIX[:, ::2]]], False, id="gaps in place"),
        pytest.param("allreduce", [[MATRIX[0].expand(4, 4)]], False, id="overlap in place"),
        pytest.param("allreduce", [[MATRIX.to_sparse()]], True, id="sparse"),
        pytest.param("allreduce", [[CONJUGATE]], False, id="lazy conjugate"),
        pytest.param("allreduce", [[CONJUGATE.imag]], False, id="lazy negation"),
        pytest.param("allreduce", [[MATRIX, MATRIX.to("meta")]], False, id="two devices"),
        pytest.param("allreduce", [[MATRIX, MATRIX]], True, id="two summands"),
        pytest.param("broadcast", [[MATRIX, MATRIX]], False, id="two targets"),
        pytest.param("broadcast", [[MATRIX]], True, id="one target"),
        pytest.param("alltoall", [[MATRIX], [MATRIX]], True, id="contiguous input"),
        pytest.param("alltoall", [[MATRIX], [MATRIX.T]], False, id="transposed input"),
        pytest.param("allgather", [[[MATRIX]], [MATRIX.T]], True, id="copied by gloo"),
    ],
)
def test_scratch_is_used_only_where_the_backend_sees_no_difference(name, tensors, fits):
    assert call(name, *tensors).fits_scratch == fits


@pytest.mark.parametrize(
    ("size_bytes", "is_shared"), [(MAX_SHARED_GATHER_BYTES, True), (MAX_SHARED_GATHER_BYTES + 1, False)]
)
def test_only_a_small_gather_is_shared(size_bytes, is_shared):
    data = torch.empty(size_bytes, dtype=torch.uint8)
    assert call("allgather", [[data]], [data]).is_shared == is_shared


def test_only_the_source_of_a_broadcast_sends_values():
    assert [len(call("broadcast", [MATRIX], rank=rank).sent) for rank in (0, 1)] == [1, 0]
