"""Settings of health sources: the documented example works, and errors name the setting."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from keepstep.config.health import resolve_sources
from keepstep.config.parsers import SOURCES
from keepstep.errors import UsageError
from keepstep.launcher.health_sources import SOURCE_CLASSES, build_source_runner

PAGE = Path(__file__).resolve().parents[3] / "docs" / "reference" / "signals.md"


def test_documented_example_configures_every_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    [example] = [
        text for text in re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL) if "[sources" in text
    ]
    (tmp_path / "keepstep.toml").write_text(example)
    options = resolve_sources({"sources": ("auto",)}, {}, {}, tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    watch = build_source_runner(options, "n0", 2, tmp_path, lambda text, level: None)
    assert watch is not None
    sources = {runner.source.name: vars(runner.source) for runner in watch._runners}
    assert tuple(sources) == SOURCES == tuple(SOURCE_CLASSES)
    assert {found["_place"].visible for found in sources.values()} == {("4", "5")}
    assert str(sources["kernel"]["_path"]) == "/var/log/kern.log"
    assert sources["prometheus"]["_where"] == "http://localhost:9400/metrics"
    assert "node_edac_uncorrectable_errors" in sources["prometheus"]["_metrics"]
    assert str(sources["infiniband"]["_root"]) == "/host/sys/class/infiniband"
    assert sources["slurm"]["_node"] == sources["kubernetes"]["_node"] == "n17"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[sources.prometheus]\nurl = 'localhost:9400'", "url in .sources.prometheus. must begin with http"),
        ("[sources.prometheus]\nmetrics = {a = 1}", "metrics in .sources.prometheus. must be a table"),
        ("[sources.slurm]\nhost = 'a'", "unknown setting host in .sources.slurm."),
        ("[sources.dcgm]\nurl = 'a'", "unknown source dcgm"),
    ],
)
def test_invalid_source_setting_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "keepstep.toml").write_text(text)
    with pytest.raises(UsageError, match=message):
        resolve_sources({"sources": ("auto",)}, {}, {}, tmp_path)
