"""What real scripts use (accumulation, autocast, scaler, loaders, counters) survives kills bit for bit."""

from __future__ import annotations

import ast
import re
from collections import Counter
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from tests.integration.fault_injection import FIRST_HARM, Harm, Story, harmed_job
from tests.integration.leftovers import Belongings

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


BACKWARD = Harm(name="backward", faults=("rank=1,step=+0,at=backward",), spares=2)
AFTER_GATE = Harm(name="after the gate", faults=("rank=0,step=+0,at=after_gate",))
AT_GATE = Harm(  # of an update that is not skipped
    name="at the gate", faults=("rank=0,step=+0,at=gate",), at=lambda step: step % 5 != 4
)
# Its twin and both last stages are in the middle of their schedules.
FIRST_STAGE = Harm(name="a first stage in backward", faults=("rank=2,step=+0,at=backward",))
BLOCK_END = Harm(name="at the block's end", faults=("rank=1,step=last,at=block_end",))
# Of three twins the first dies, then one of those that its heir copies from.
SOURCE = Harm(
    name="the source of the copy",
    faults=("rank=1,step=+0,at=backward", "rank=3,step=+0,at=transfer_source"),
    spares=2,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Feature:
    arguments: tuple[str, ...]
    ranks: int = 2
    until: int = 16
    harms: tuple[Harm, ...] = (BACKWARD, AFTER_GATE)
    symmetric: bool = True


MIXED = (  # both harms fall on steps, 4 and 9, whose update the scaler skips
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
            *("--epochs", "9", "--protect", "optimizer"),
        ),
        ranks=6,
        until=18,
        harms=(BACKWARD, AFTER_GATE, SOURCE),
    ),
    # Nobody unscales the gradients: the fused optimizer does it itself, behind the gate.
    "hsdp-scaler-batchnorm-dropout": Feature(
        arguments=("--parallel", "hsdp", "--depth", "2", "--scaler", "--overflow", "--norm"),
        ranks=4,
        harms=(BACKWARD, AT_GATE),
    ),
    # Stages differ: a spare cannot be built before it is known which one it takes.
    "pipeline-1f1b": Feature(
        arguments=("--parallel", "pp", "--no-loader"),
        ranks=4,
        harms=(BACKWARD, FIRST_STAGE),
        symmetric=False,
    ),
    "plain-loop-without-loader-closure-two-optimizers": Feature(
        arguments=("--parallel", "plain", "--no-loader", "--closure", "--two-optimizers")
    ),
}
# Two epochs of eight steps, the last one with half a batch.
SAMPLES = 60
COUNTED = Feature(
    arguments=(
        *("--parallel", "ddp", "--workers", "2", "--augment", "--norm"),
        *("--counters", "--samples", str(SAMPLES), "--epochs", "2"),
        *("--two-optimizers", "--sparse", "--static"),
        *("--in-place", str(FIRST_HARM)),  # the first batch that it changes is that of the lost step
    ),
    harms=(BACKWARD, AFTER_GATE, BLOCK_END),
)


def harmed(feature: Feature, references: Path, tmp_path: Path) -> Story:
    story = harmed_job(
        tmp_path,
        references,
        (*feature.arguments, "--until", str(feature.until)),
        feature.harms,
        ranks=feature.ranks,
        spares=2,
        symmetric=feature.symmetric,
    )
    for harm in feature.harms:
        story.assert_cost_nothing(harm.name)
    story.assert_ended_identical()
    assert len(story.incidents) == len(feature.harms)
    return story


@pytest.mark.parametrize("name", FEATURES)
def test_a_feature_survives_kills_before_and_after_the_gate(
    name: str, references: Path, tmp_path: Path
) -> None:
    harmed(FEATURES[name], references, tmp_path)


def test_with_loader_workers_every_sample_is_seen_exactly_once_per_epoch_in_spite_of_three_kills(
    references: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (temporary := tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    belongings = Belongings()
    harms = tuple(replace(harm, outside=belongings.look) for harm in COUNTED.harms)
    story = harmed(replace(COUNTED, harms=harms), references, tmp_path)
    loaders = [pid for pid, session in belongings.sessions.items() if pid != session]
    assert len(loaders) >= 2 * COUNTED.ranks, "each rank has two"
    belongings.assert_gone()
    assert not list(temporary.iterdir()), "a killed loader worker's socket was left"
    lines = [
        re.search(r"rank \d+ totals (\d+) seen \[(.*)\]", path.read_text())
        for path in sorted((story.run_dir / "logs").glob("*.stdout"))
    ]
    found = [line for line in lines if line is not None]
    assert len(found) == COUNTED.ranks, story.output
    seen = Counter(one for line in found for one in ast.literal_eval(f"[{line.group(2)}]"))
    assert seen == Counter((epoch, index) for epoch in range(2) for index in range(SAMPLES))
    assert {line.group(1) for line in found} == {"16"}
