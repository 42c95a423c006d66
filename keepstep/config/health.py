"""Configuration of this node's health sources, from `--sources` and the `[sources]` table."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.config.parsers import SOURCES
from keepstep.errors import UsageError
from keepstep.inputs.messages import closest, shortened
from keepstep.ledger.urls import why_not_a_path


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


def _directory(value: Any) -> str | None:
    return _text(value) or why_not_a_path(value)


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
    "report": {"directory": _directory},
    "prometheus": {"url": _address, "file": _text, "metrics": _names},
    "infiniband": {"root": _directory},
    "slurm": {"node": _text},
    "kubernetes": {"url": _address, "file": _text, "node": _text, "strict_tls": _switch},
}
assert set(VALIDATORS) == set(SOURCES)


def resolve_sources(settings: Mapping[str, Any]) -> SourceOptions:
    """Validate the source options among the resolved settings. Raises UsageError."""
    named: tuple[str, ...] = settings["sources"]
    table = _validated(settings["file"].sources, settings["file"].path)
    if named == ("none",):
        return SourceOptions((), settings=table)
    if named == ("auto",):
        return SourceOptions(settings=table)
    return SourceOptions(named, asked=True, settings=table)


def _validated(content: Any, path: Path) -> dict[str, dict[str, Any]]:
    if not isinstance(content, dict):
        raise UsageError(f"{path}: sources must be a table")
    for source, table in content.items():
        if source not in VALIDATORS:
            raise UsageError(f"{path}: unknown source {shortened(source)} in [sources]: {', '.join(SOURCES)}")
        if not isinstance(table, dict):
            raise UsageError(f"{path}: sources.{source} must be a table")
        for key, value in table.items():
            if key not in VALIDATORS[source]:
                hint = _hint(key, source)
                raise UsageError(f"{path}: unknown setting {shortened(key)} in [sources.{source}]{hint}")
            if (wrong := VALIDATORS[source][key](value)) is not None:
                raise UsageError(f"{path}: {key} in [sources.{source}] {wrong}")
    return content


def tables_with(key: str) -> str:
    """Return the `[sources.NAME]` tables that may have this key, as text; empty if there is none."""
    return " or ".join(f"[sources.{source}]" for source, known in VALIDATORS.items() if key in known)


def _hint(key: str, source: str) -> str:
    if tables := tables_with(key):
        return f": it is a setting of {tables}"
    similar = closest(key, VALIDATORS[source])
    return f": did you mean {similar}?" if similar else ""
