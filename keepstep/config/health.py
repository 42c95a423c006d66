"""Configuration of this node's health sources, from `--sources` and the `[sources]` table."""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.config.parsers import SOURCES
from keepstep.config.settings import CONFIG_VARIABLE, DEFAULT_FILE
from keepstep.errors import UsageError


@dataclass(frozen=True, slots=True)
class SourceOptions:
    """The selected health sources.

    Attributes:
        names: The sources to try.
        asked: Whether the user listed them explicitly, in which case unavailable ones are reported.
        settings: The settings of each source.
    """

    names: tuple[str, ...] = SOURCES
    asked: bool = False
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def of(self, source: str, key: str, default: Any = None) -> Any:
        """Return one setting of one source."""
        return self.settings.get(source, {}).get(key, default)


DEFAULT_SOURCES = SourceOptions()


def _text(value: Any) -> str | None:
    return None if isinstance(value, str) and value.strip() else "must be text"


def _switch(value: Any) -> str | None:
    return None if isinstance(value, bool) else "must be true or false, without quotes"


def _address(value: Any) -> str | None:
    fine = isinstance(value, str) and value.startswith(("http://", "https://"))
    return None if fine else "must begin with http:// or https://"


def _names(value: Any) -> str | None:
    fine = isinstance(value, dict) and all(
        isinstance(kind, str) and 0 < len(kind) <= 64 for kind in value.values()
    )
    return None if fine else "must be a table that maps metric names to signal names"


# The keys of each [sources.NAME] table, with validators that return an error message or None.
VALIDATORS: Mapping[str, Mapping[str, Callable[[Any], str | None]]] = {
    "host": {},
    "kernel": {"file": _text, "gpus": _text},
    "nvml": {},
    "report": {"directory": _text},
    "prometheus": {"url": _address, "file": _text, "metrics": _names},
    "infiniband": {"root": _text},
    "slurm": {"node": _text},
    "kubernetes": {"url": _address, "file": _text, "node": _text, "strict_tls": _switch},
}
assert set(VALIDATORS) == set(SOURCES)


def resolve_sources(
    settings: Mapping[str, Any],
    given: Mapping[str, str | None],
    environ: Mapping[str, str],
    directory: Path,
) -> SourceOptions:
    """Resolve and validate the source options. Raises UsageError."""
    named: tuple[str, ...] = settings["sources"]
    table = _table(given.get("config") or environ.get(CONFIG_VARIABLE), directory)
    if named == ("none",):
        return SourceOptions((), settings=table)
    if named == ("auto",):
        return SourceOptions(settings=table)
    return SourceOptions(named, asked=True, settings=table)


def _table(named: str | None, directory: Path) -> dict[str, dict[str, Any]]:
    path = Path(named) if named else directory / DEFAULT_FILE
    try:
        content = tomllib.loads(path.read_text(encoding="utf-8")).get("sources", {})
    except (OSError, ValueError):
        return {}  # already reported by settings.resolve
    if not isinstance(content, dict):
        raise UsageError(f"{path}: sources must be a table")
    for source, table in content.items():
        if source not in VALIDATORS:
            raise UsageError(f"{path}: unknown source {source[:40]} in [sources]: {', '.join(SOURCES)}")
        if not isinstance(table, dict):
            raise UsageError(f"{path}: sources.{source} must be a table")
        for key, value in table.items():
            if key not in VALIDATORS[source]:
                raise UsageError(f"{path}: unknown setting {key[:40]} in [sources.{source}]")
            if (wrong := VALIDATORS[source][key](value)) is not None:
                raise UsageError(f"{path}: {key} in [sources.{source}] {wrong}")
    return content
