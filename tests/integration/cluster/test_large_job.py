"""A small simulation of a large job passes, and its traffic would stay within the limits at full size."""

import json
import subprocess
import sys

import pytest

from benchmarks.support.common import ROOT
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

FULL_RANKS = 2048

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


def test_simulated_job_recovers_with_traffic_that_fits_2048_ranks(tmp_path):
    output = tmp_path / "figures.json"
    subprocess.run(
        [sys.executable, ROOT / "benchmarks/large_job.py", "--quick", "--json", output], check=True
    )
    figures = json.loads(output.read_text())["figures"]
    scale = FULL_RANKS / figures["ranks"]

    assert 0 < figures["store_value_bytes"] * scale < MAX_FRAME_BYTES / 2  # a reply is in base64
    # Groups leave no keys of their members behind. One each would make 44 per rank in two generations.
    assert 0 < figures["store_keys"] / figures["ranks"] < 16
    # If each rank wrote a table of all ranks, that alone would take 7 kB per rank here.
    assert 0 < figures["store_written_bytes"] / figures["ranks"] < 6000
    # Only a rank's last node, its backup nodes and its mirror's nodes are asked, of the twelve others.
    assert 0 < figures["agents_asked"] <= 6
    assert 0 < figures["extra_sockets"] <= 64
