"""Accumulation, autocast, scalers, loaders and counters recover bit-identically from kills."""

from __future__ import annotations

import ast
import re
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.integration.fault_injection import FIRST_FAULT_STEP, JobResult, Scenario, run_scenarios
from tests.integration.leftovers import JobResources

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


BACKWARD = Scenario(name="backward", faults=("rank=1,step=+0,at=backward",), spares=2)
AFTER_GATE = Scenario(name="after the commit barrier", faults=("rank=0,step=+0,at=after_gate",))
AT_GATE = Scenario(  # on a step whose update is not skipped
    name="at the commit barrier", faults=("rank=0,step=+0,at=gate",), at=lambda step: step % 5 != 4
)
# Its replica and both last stages are in the middle of their schedules.
FIRST_STAGE = Scenario(name="a first stage in backward", faults=("rank=2,step=+0,at=backward",))
BLOCK_END = Scenario(name="at the block's end", faults=("rank=1,step=last,at=block_end",))
# One of three replicas dies, then one of the sources that its replacement copies from.
SOURCE = Scenario(
    name="the source of the copy",
    faults=("rank=1,step=+0,at=backward", "rank=3,step=+0,at=transfer_source"),
    spares=2,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    arguments: tuple[str, ...]
    ranks: int = 2
    until: int = 16
    scenarios: tuple[Scenario, ...] = (BACKWARD, AFTER_GATE)
    symmetric: bool = True


MIXED = (  # both faults hit steps (4 and 9) whose update the scaler skips
    *("--accumulate", "3", "--clip", "--autocast", "--scaler", "--overflow"),
    *("--augment", "--norm", "--epochs", "9"),
)
FEATURES = {
    "ddp-accumulation-no_sync-clip-autocast-scaler-augment-batchnorm": Feature(
        arguments=("--parallel", "ddp", "--protect", "bare", "--recompute", *MIXED)
    ),
    "hsdp-accumulation-clip-autocast": Feature(
        arguments=(
            *("--parallel", "hsdp", "--depth", "2", "--accumulate", "2", "--clip", "--autocast"),
            *("--epochs", "9", "--protect", "optimizer", "--gc-freeze"),
        ),
        ranks=6,
        until=18,
        scenarios=(BACKWARD, AFTER_GATE, SOURCE),
    ),
    "ddp-gc-freeze": Feature(arguments=("--parallel", "ddp", "--gc-freeze")),
    # The script does not unscale the gradients. The fused optimizer does, after the commit barrier.
    "hsdp-scaler-batchnorm-dropout": Feature(
        arguments=("--parallel", "hsdp", "--depth", "2", "--scaler", "--overflow", "--norm"),
        ranks=4,
        scenarios=(BACKWARD, AT_GATE),
    ),
    # Stages differ, so a spare cannot build its model before it knows its rank.
    "pipeline-1f1b": Feature(
        arguments=("--parallel", "pp", "--no-loader"),
        ranks=4,
        scenarios=(BACKWARD, FIRST_STAGE),
        symmetric=False,
    ),
    "plain-loop-without-loader-closure-two-optimizers": Feature(
        arguments=("--parallel", "plain", "--no-loader", "--closure", "--two-optimizers")
    ),
}
# Two epochs of eight steps. The last step has half a batch.
SAMPLES = 60
COUNTED = Feature(
    arguments=(
        *("--parallel", "ddp", "--workers", "2", "--augment", "--norm"),
        *("--counters", "--samples", str(SAMPLES), "--epochs", "2"),
        *("--two-optimizers", "--sparse", "--static"),
        *("--in-place", str(FIRST_FAULT_STEP)),  # the first batch modified in place is that of the lost step
    ),
    scenarios=(BACKWARD, AFTER_GATE, BLOCK_END),
)


def assert_feature_recovers(feature: Feature, references: Path, tmp_path: Path) -> JobResult:
    result = run_scenarios(
        tmp_path,
        references,
        (*feature.arguments, "--until", str(feature.until)),
        feature.scenarios,
        ranks=feature.ranks,
        spares=2,
        symmetric=feature.symmetric,
    )
    for scenario in feature.scenarios:
        result.assert_recovered(scenario.name)
    result.assert_matches_baseline()
    assert len(result.incidents) == len(feature.scenarios)
    return result


@pytest.mark.parametrize("name", FEATURES)
def test_feature_survives_kills_before_and_after_the_commit_barrier(
    name: str, references: Path, tmp_path: Path
) -> None:
    assert_feature_recovers(FEATURES[name], references, tmp_path)


def test_loader_workers_yield_each_sample_once_per_epoch_despite_three_kills(
    references: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    resources = JobResources()
    scenarios = tuple(replace(scenario, before_burst=resources.collect) for scenario in COUNTED.scenarios)
    result = assert_feature_recovers(replace(COUNTED, scenarios=scenarios), references, tmp_path)
    loaders = [pid for pid, session in resources.sessions.items() if pid != session]
    assert len(loaders) >= 2 * COUNTED.ranks, "each rank must have two loader workers"
    resources.assert_gone()
    assert not list(temporary.iterdir()), "a killed loader worker's socket was left"
    lines = [
        re.search(r"rank \d+ totals (\d+) seen \[(.*)\]", path.read_text())
        for path in sorted((result.run_dir / "logs").glob("*.stdout"))
    ]
    found = [line for line in lines if line is not None]
    assert len(found) == COUNTED.ranks, result.output
    seen = Counter(one for line in found for one in ast.literal_eval(f"[{line.group(2)}]"))
    assert seen == Counter((epoch, index) for epoch in range(2) for index in range(SAMPLES))
    assert {line.group(1) for line in found} == {"16"}
