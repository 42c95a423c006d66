"""Find the settings that the user has set, as opposed to those left at their defaults."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from keepstep.config.settings import CONFIG_VARIABLE, SETTINGS_BY_KEY
from keepstep.config.settings_file import read_settings_file


def explicit_settings(
    given: Mapping[str, str | None], environ: Mapping[str, str], directory: Path
) -> dict[str, str]:
    """Return the unparsed text of every flag, variable and key of the settings file. Raises UsageError."""
    file = read_settings_file(given.get("config") or environ.get(CONFIG_VARIABLE), directory, SETTINGS_BY_KEY)
    found = {key: str(value) for key, value in file.run.items()}
    for key, setting in SETTINGS_BY_KEY.items():
        if (text := setting.from_environment(environ)[0]) is not None:
            found[key] = text
    return found | {key: text for key, text in given.items() if text is not None}
