"""Settings of health sources: errors name the setting."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.config.health import resolve_sources
from keepstep.config.settings import resolve
from keepstep.errors import UsageError


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[sources.prometheus]\nurl = 'localhost:9400'", "url in .sources.prometheus. must begin with http"),
        ("[sources.prometheus]\nmetrics = {a = 1}", "metrics in .sources.prometheus. must be a table"),
        ("[sources.slurm]\nhost = 'a'", "unknown setting host in .sources.slurm."),
        ("[sources.kubernetes]\nstrict_tls = 'no'", "strict_tls in .* must be true or false"),
        ("[sources.dcgm]\nurl = 'a'", "unknown source dcgm"),
    ],
)
def test_invalid_source_setting_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "keepstep.toml").write_text(text)
    with pytest.raises(UsageError, match=message):
        resolve_sources(resolve({}, {}, tmp_path))
