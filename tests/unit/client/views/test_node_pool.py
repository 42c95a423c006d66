"""The status's lines on requested, drained and excluded nodes."""

import time

import pytest

from keepstep.client.views.node_pool import MAX_LINES, node_request_lines, restricted_node_lines


def test_status_without_the_keys_has_no_lines():
    assert node_request_lines({}) == restricted_node_lines({}) == []


def test_restricted_nodes_have_their_reasons():
    exclusion = {
        "node": "b",
        "until_s": time.time() + 600,
        "reason": "Xid 79",
        "job": "gpt",
        "repaired": False,
    }
    drained, excluded = restricted_node_lines({"draining": {"a": "maintenance"}, "exclusions": [exclusion]})
    assert drained == "node a is drained: maintenance"
    assert excluded.endswith("until `keepstep undrain b`: Xid 79 (job gpt)")


def test_rejected_request_names_no_job():
    status = {"node_requests": [{"state": "rejected", "detail": "over the quota"}]}
    assert node_request_lines(status) == ["cannot get a replacement node: over the quota"]


@pytest.mark.parametrize(
    ("count", "rest"), [(MAX_LINES, []), (MAX_LINES + 3, ["... and 3 more: see --json"])]
)
def test_long_list_is_cut(count, rest):
    lines = node_request_lines({"node_requests": [{"state": "queued", "id": "7", "detail": ""}] * count})
    assert lines == ["a replacement node is queued: Slurm job 7"] * MAX_LINES + rest
