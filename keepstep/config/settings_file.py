"""Read the settings file, and name whatever in it is unknown or in the wrong table.

An unknown key in `[run]` is an error. Anything outside `[run]` and `[sources]` has no effect and gets a
warning, because such files start jobs in released versions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from keepstep.config.health import VALIDATORS, tables_with
from keepstep.errors import UsageError
from keepstep.inputs.documents import read_toml
from keepstep.inputs.files import MissingFileError
from keepstep.inputs.limits import MAX_SETTINGS_BYTES
from keepstep.inputs.messages import closest, shortened, warn

DEFAULT_FILE = "keepstep.toml"
MAX_WARNINGS = 10
_FLAGS_ONLY = (
    "job",
    "node",
    "join",
    "config",
    "module",
    "no_python",
    "rdzv_id",
    "master_addr",
    "master_port",
)


@dataclass(frozen=True, slots=True)
class SettingsFile:
    """The content of a settings file.

    Attributes:
        run: The `[run]` table, with underscores in its keys.
        sources: The `[sources]` table, which `keepstep.config.health` validates.
    """

    path: Path
    run: Mapping[str, Any] = field(default_factory=dict)
    sources: Any = field(default_factory=dict)


def read_settings_file(named: str | None, directory: Path, keys: Collection[str]) -> SettingsFile:
    """Read the `named` file, which must exist, or keepstep.toml in `directory`. Raises UsageError.

    `keys` are the keys that `[run]` may have.
    """
    path = Path(named) if named else directory / DEFAULT_FILE
    try:
        content = read_toml(path, limit_bytes=MAX_SETTINGS_BYTES)
    except MissingFileError:
        if named:
            raise UsageError(f"there is no configuration file {path}") from None
        return SettingsFile(path)
    table, sources = content.pop("run", {}), content.pop("sources", {})
    if not isinstance(table, dict):
        raise UsageError(f"{path}: run must be a table: write [run]")
    warnings = [*_stray(content, keys), *_settings_among_sources(sources, keys)]
    run: dict[str, Any] = {}
    for name, value in table.items():
        key = name.replace("-", "_")
        if key not in keys or (key == "sources" and isinstance(value, dict)):
            hint = _place_of(name, value, keys)
            raise UsageError(f"{path}: unknown setting {shortened(key)} in [run]{hint}")
        if key in run:
            warnings.append(f"{key} is set twice in [run], with - and with _: the last value applies")
        run[key] = value
    for warning in warnings[:MAX_WARNINGS]:
        warn(f"{path}: {warning}")
    if len(warnings) > MAX_WARNINGS:
        warn(f"{path}: {len(warnings) - MAX_WARNINGS} more entries are ignored")
    return SettingsFile(path, run, sources)


def _stray(content: Mapping[str, Any], keys: Collection[str]) -> Iterator[str]:
    """Describe the top-level entries that nothing reads."""
    for name, value in content.items():
        if isinstance(value, dict):
            what = f"the table [{shortened(name)}]"
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            what = f"the table [[{shortened(name)}]]"
        else:
            what = f"the top-level key {shortened(name)}"
        hint = _place_of(name, value, keys) or ": only [run] and [sources.NAME] are read"
        yield f"{what} is ignored{hint}"


def _settings_among_sources(table: Any, keys: Collection[str]) -> Iterator[str]:
    """Describe settings of the job that follow a `[sources]` header, where TOML counts them as its keys."""
    if not isinstance(table, dict):
        yield "sources is at the top level: move it to [run]"
        return
    for source, inner in table.items():
        header, names = (f"sources.{source}", inner) if isinstance(inner, dict) else ("sources", [source])
        for name in names:
            if name.replace("-", "_") in keys and name not in VALIDATORS.get(source, ()):
                yield f"{name} is in [{shortened(header)}]: move it to [run]"


def _place_of(name: str, value: Any, keys: Collection[str]) -> str:
    """Return ": " and where an entry probably belongs, or "" if nothing resembles it."""
    key = name.lstrip("-").replace("-", "_").lower()
    table = value[0] if isinstance(value, list) and value else value
    if key in ("rule", "rules"):
        return ': rules belong in a policy file, which policy = "FILE" in [run] names'
    if isinstance(table, dict):
        return _place_of_table(key, table, keys)
    if key in _FLAGS_ONLY:
        return f": give it on the command line as --{key.replace('_', '-')}"
    if tables := tables_with(key):
        return f": move it to {tables}"
    if name.replace("-", "_") in keys:
        return ": move it to [run]"
    similar = closest(key.removeprefix("keepstep_"), keys)
    return f": did you mean {similar} in [run]?" if similar else ""


def _place_of_table(key: str, table: Mapping[str, Any], keys: Collection[str]) -> str:
    if key in VALIDATORS:
        return f": did you mean [sources.{key}]?"
    source = next((one.lower() for one in table if one.lower() in VALIDATORS), None)
    if closest(key, ["sources"]) or (source and all(isinstance(one, dict) for one in table.values())):
        return f": did you mean [sources.{source or 'NAME'}]?"
    if key in ("labels", "timeouts"):
        return f": did you mean [run.{key}]?"
    if found := list(_settings_in(table, keys)):
        return f": move {', '.join(found[:3])}{', ...' if len(found) > 3 else ''} to [run]"
    return ": did you mean [run]?" if closest(key, ["run", "keepstep"]) else ""


def _settings_in(table: Mapping[str, Any], keys: Collection[str]) -> Iterator[str]:
    for name, value in table.items():
        if name.replace("-", "_") in keys:
            yield name
        elif isinstance(value, dict):
            yield from _settings_in(value, keys)
