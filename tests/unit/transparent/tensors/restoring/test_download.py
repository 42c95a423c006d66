"""Several replicas send a replacement's tensors, and the result is what its first source alone would have sent."""

from __future__ import annotations

import threading

import pytest

from keepstep.transparent.tensors.storages import readings
from tests.support.tensor_ranks import LARGE, Job, Script


@pytest.mark.slow
@pytest.mark.parametrize("other", ["equal", "differs", "disconnects", "lacks a tensor", "unneeded"])
def test_result_does_not_depend_on_the_other_replica(other):
    job = Job(Script, LARGE)
    job.train(3)
    extra = job.replace()
    extra.session.worker = 2
    weight = extra.script.model[0].weight
    average = extra.script.optimizers[0].state[weight]["exp_avg_sq"].numpy()  # no guard sees its writes
    if other == "lacks a tensor":
        average += 1
        # It would take the other ranks' tensors in this process for its script's backups.
        extra.tensors._served.retention._search = lambda layout, regions: {}
    job.offer(extra)
    if other == "differs":  # in every chunk, but in no sample
        for region in extra.tensors.layout.regions:
            if region.data.nbytes == weight.nbytes:
                region.data.numpy()[1 :: weight.nbytes // readings.SAMPLE_BYTES | 1] ^= 1
    has_sent = threading.Event()

    def on_chunk(count):
        if count:
            has_sent.set()
            if other == "disconnects":
                raise ConnectionResetError

    extra.tensors.serving.source.on_chunk = on_chunk
    replacement = job.warm_up()
    if other == "unneeded":
        replacement.session.identity.node = job.survivor.session.identity.node
    elif other != "lacks a tensor":
        job.survivor.tensors.serving.source.on_chunk = lambda count: has_sent.wait(20)

    result = job.receive(replacement, 2, 0)  # worker 1 prefers the second one

    assert result.bit_exact
    if other == "disconnects":
        assert has_sent.is_set()
    else:
        assert result.sources == ((0, 2) if other in ("equal", "differs") else (0,))
    job.assert_continues(replacement)
