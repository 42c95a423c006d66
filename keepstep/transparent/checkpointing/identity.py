"""What a snapshot is tied to: the script, its arguments, and the versions of Python and the libraries.

A restore overwrites the script's variables, so a changed argument would silently have no effect. Must not import
torch.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import platform
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import asdict, dataclass, field, replace
from types import ModuleType

from keepstep.core.checkpoints.types import CHANGES_FLAG, may_read_own_name
from keepstep.transparent.changes.sources import SourceEdit
from keepstep.transparent.problems import list_reasons
from keepstep.transparent.process.launch import Invocation
from keepstep.transparent.sandbox.inputs.locations import is_secret
from keepstep.transparent.sandbox.inputs.record import pack, unpack
from keepstep.transparent.sandbox.inputs.service import process_inputs
from keepstep.worker.process.inputs import setup_inputs
from keepstep.worker.process.inputs.resume_check import ARGUMENTS, DESPITE_VARIABLE, accepted_changes
from keepstep.worker.session.rank_environment import local_rank_is_virtual

# With ARGUMENTS, the kinds of changes that the user can accept. DESPITE_VARIABLE cannot accept CODE.
VERSIONS, CODE = "versions", "code"

_MAX_LISTED = 5
_LOADED = "file "  # with a path, in place of a module's name


@dataclass(frozen=True, slots=True)
class IdentityChange:
    """One difference from the job that saved a snapshot. `kind` is empty if no snapshot can survive it."""

    text: str
    kind: str = ""
    library: str | None = None  # whose version differs


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptIdentity:
    """What must be equal in the job that saves a snapshot and in the one that restores it.

    Attributes:
        entry: The script's file name, or the `-m` or `-c` option.
        sources: Digests of the user's modules. A path inside the script's directory is relative to it.
        texts: The path in `sources` and the compressed text of each of those modules, by its name.
        configuration: Digests of the configuration files that the arguments name.
        libraries: The version of each imported library that has one.
        devices: How ranks map to GPUs, if the script uses any. A snapshot holds device indices.
        hardware: What may change the rounding, but not the meaning of a snapshot.
        inputs: The encoded `SetupInputs` that are in effect. They are compared after the setup, whereas
            `arguments` and `configuration` are compared before it.
    """

    entry: str
    arguments: list[str]
    python: str
    world_size: int
    sources: dict[str, str] = field(default_factory=dict)
    configuration: dict[str, str] = field(default_factory=dict)
    libraries: dict[str, str] = field(default_factory=dict)
    devices: str = ""
    hardware: str = ""
    inputs: str = ""
    texts: dict[str, list[str]] = field(default_factory=dict)


class IdentityObserver:
    """Collects this process's identity. A file counts as it was when first seen, since the user may edit it later."""

    def __init__(self, invocation: Invocation) -> None:
        self._directory = invocation.directory
        first, *arguments = invocation.command[2:]
        if first in ("-m", "-c"):
            self._entry, self._root = f"{first} {arguments.pop(0)}", os.path.realpath(self._directory)
        else:
            self._root, self._entry = os.path.split(os.path.realpath(os.path.join(self._directory, first)))
        self._arguments = arguments
        self._configuration = setup_inputs.named_configuration(arguments, self._directory)
        self._sources: dict[str, str] = {}
        self._libraries: dict[str, str] = {}
        self._texts: dict[str, list[str]] = {}
        self._seen: set[str] = set()
        self._encoded = b""
        self._encoded_for: tuple[int, int, bool] | None = None

    def note_modules(self, is_users: Callable[[object], bool]) -> None:
        """Add the modules that were imported since the last call."""
        for name, module in sys.modules.copy().items():
            if name in self._seen or not issubclass(type(module), ModuleType):
                continue
            self._seen.add(name)
            variables = object.__getattribute__(module, "__dict__")  # a lazy module must not load
            path = variables.get("__file__")
            if is_users(module):
                if isinstance(path, str):
                    self._note_source(variables.get("__name__", name), path)
            elif version := _version(name, variables):
                self._libraries[name] = version

    def note_loaded_files(self, paths: Set[str]) -> None:
        """Add the files that the script has loaded by path. A resume applies their edits without a flag."""
        for path in paths - self._seen:
            self._seen.add(path)
            self._note_source(_LOADED + path, path)

    def _note_source(self, module: str, path: str) -> None:
        if (text := _imported_text(path)) is not None:
            keeps_text = not is_secret(os.path.abspath(path), self._directory)
            path = os.path.realpath(path).removeprefix(self._root + os.sep)
            self._sources.setdefault(path, _digest(text))
            if keeps_text:
                self._texts.setdefault(module, [path, pack(text)])

    def identity(self, inputs: bytes = b"") -> ScriptIdentity:
        """Return the identity so far."""
        return _completed(self._observed(), self._arguments, self._directory, inputs)

    def encoded(self) -> bytes:
        """Return the argument of `decode_identity`. It stays the same object, which records share, until it changes."""
        version = (len(self._sources) + len(self._texts), len(self._libraries), _uses_gpu())
        if version != self._encoded_for:
            fields = {
                "identity": asdict(self._observed()),
                "arguments": self._arguments,
                "directory": self._directory,
            }
            self._encoded = json.dumps(fields).encode()
            self._encoded_for = version
        return self._encoded

    def _observed(self) -> ScriptIdentity:
        return ScriptIdentity(
            entry=self._entry,
            arguments=setup_inputs.conceal_arguments(self._arguments),
            python=_python(),
            world_size=int(os.environ["WORLD_SIZE"]),
            sources=dict(self._sources),
            configuration=dict(self._configuration),
            libraries=dict(self._libraries),
            devices=_devices() if _uses_gpu() else "",
            hardware=_hardware(),
            texts=dict(self._texts),
        )

    def changes(self, saved: ScriptIdentity, *, with_changes: bool = False) -> list[IdentityChange]:
        """Return the differences from `saved` that the user has not accepted. Libraries count once imported."""
        accepted = accepted_changes() - {CODE}
        accepted |= {ARGUMENTS, VERSIONS, CODE} if with_changes else set()
        return [change for change in self._all_changes(saved) if change.kind not in accepted]

    def edits(self, saved: ScriptIdentity) -> dict[str, SourceEdit]:
        """Return the modules whose text has changed and still compiles, by name."""
        return self._edits_among(saved, self._changed_sources(saved))

    def _edits_among(
        self, saved: ScriptIdentity, changed: Mapping[str, bytes | None]
    ) -> dict[str, SourceEdit]:
        found = {}
        for module, (name, packed) in saved.texts.items():
            if name in changed and not (module.startswith(_LOADED) and changed[name] is None):
                with contextlib.suppress(SyntaxError, ValueError, RecursionError):
                    found[module] = _edit(self._path(saved, name), packed, changed[name] or b"")
        return found

    def version_changes(self, saved: ScriptIdentity) -> list[IdentityChange]:
        """Return the differences in the versions of Python and the libraries, also those that are accepted."""
        return [change for change in self._all_changes(saved) if change.kind == VERSIONS]

    def _path(self, saved: ScriptIdentity, name: str) -> str:
        """Return where one of the saved sources is now. The script may have another name."""
        return os.path.join(self._root, self._entry if name == saved.entry else name)

    def _renaming(self, saved: ScriptIdentity) -> IdentityChange | None:
        """Judge another name of the script by its contents, because launchers generate scripts under random names."""
        if saved.entry == self._entry:
            return None
        difference = f"the script was {saved.entry[:200]} and is {self._entry[:200]}"
        text = _read(self._path(saved, saved.entry))
        if text is None:
            return IdentityChange(difference)
        if _digest(text) == saved.sources.get(saved.entry):
            if may_read_own_name(text):
                return IdentityChange(f"{difference}, and it may read its own name", CODE)
            return None
        for name, packed in saved.texts.values():
            if name == saved.entry and _shares_half_of_lines(unpack(packed), text):
                return IdentityChange(difference, CODE)
        return IdentityChange(difference)

    def _changed_sources(self, saved: ScriptIdentity) -> dict[str, bytes | None]:
        """Return the text of each changed file. A missing one outside the script's directory was generated."""
        texts = {name: _read(self._path(saved, name)) for name in saved.sources}
        return {
            name: text
            for name, text in texts.items()
            if (not os.path.isabs(name) if text is None else _digest(text) != saved.sources[name])
        }

    def _source_changes(self, saved: ScriptIdentity) -> Iterator[IdentityChange]:
        changed = self._changed_sources(saved)
        edits = {edit.path: edit for edit in self._edits_among(saved, changed).values()}
        listed = {name for name, _ in saved.texts.values()}
        imported = {name for module, (name, _) in saved.texts.items() if not module.startswith(_LOADED)}
        for name, text in changed.items():
            if name in listed - imported:
                continue
            path = self._path(saved, name)
            difference = f"{path} is missing" if text is None else f"{path} has changed"
            if path not in edits:
                why = "does not compile" if name in listed else "the checkpoint does not hold its old text"
                yield IdentityChange(f"{difference}, and {why}")
            elif not edits[path].is_cosmetic:
                yield IdentityChange(difference, CODE)

    def named_file_changes(self, saved: ScriptIdentity) -> list[str]:
        """Describe the edited configuration files that the arguments name, whether or not the setup reads them."""
        return [
            setup_inputs.file_change(setup_inputs.recorded_name(name, self._directory))
            for name, digest in saved.configuration.items()
            if self._configuration.get(name, digest) != digest
        ]

    def _all_changes(self, saved: ScriptIdentity) -> Iterator[IdentityChange]:
        if saved.world_size != (world_size := int(os.environ["WORLD_SIZE"])):
            yield IdentityChange(f"the world size was {saved.world_size} and is {world_size}")
        if saved.devices and saved.devices != _devices():
            yield IdentityChange(f"the job had {saved.devices} and has {_devices()}")
        if saved.python != _python():
            same_bytecode = saved.python.rpartition(".")[0] == _python().rpartition(".")[0]
            yield IdentityChange(
                f"Python was {saved.python} and is {_python()}", VERSIONS if same_bytecode else ""
            )
        if (renaming := self._renaming(saved)) is not None:
            yield renaming
            if not renaming.kind:
                return
        yield from self._source_changes(saved)
        for text in setup_inputs.argument_changes(saved.arguments, self._arguments) + self.named_file_changes(
            saved
        ):
            yield IdentityChange(text, ARGUMENTS)
        for name, version in saved.libraries.items():
            # The header's format decides which releases of Keepstep can read a snapshot.
            if name != "keepstep" and self._libraries.get(name, version) != version:
                yield IdentityChange(f"{name} was {version} and is {self._libraries[name]}", VERSIONS, name)


def decode_identity(encoded: bytes, inputs: bytes) -> ScriptIdentity:
    """Return the identity that a dead rank would have saved, from its `IdentityObserver.encoded`."""
    fields = json.loads(encoded)
    return _completed(ScriptIdentity(**fields["identity"]), fields["arguments"], fields["directory"], inputs)


def _completed(
    observed: ScriptIdentity, arguments: list[str], directory: str, inputs: bytes
) -> ScriptIdentity:
    """Add the inputs. A named file that has changed since the start is an output, and is left out."""
    now = setup_inputs.named_configuration(arguments, directory)
    unchanged = {name: digest for name, digest in observed.configuration.items() if now.get(name) == digest}
    return replace(observed, configuration=unchanged, inputs=inputs.decode())


def newly_named_files(saved: ScriptIdentity, script: str) -> list[str]:
    """Return the files beside the script whose absolute paths it spells out, unlike the saved script.

    A launcher that generates the script passes its settings in such a file, in place of arguments.
    """
    old = next((unpack(packed) for name, packed in saved.texts.values() if name == saved.entry), None)
    if old is None:
        return []
    quoted = re.compile(b"['\"](" + re.escape(os.fsencode(os.path.dirname(script))) + b"/[^/'\"]+)['\"]")
    added = set(quoted.findall(_read(script) or b"")) - set(quoted.findall(old))
    return sorted(os.fsdecode(path) for path in added if os.path.isfile(path))


def explain(changes: list[IdentityChange]) -> str:
    """Return what has changed, and what the user can do about it."""
    text = list_reasons([change.text for change in changes], _MAX_LISTED)
    text = f"its snapshots belong to another program: {text}. Undo that to resume"
    if all(change.kind for change in changes):
        text += f", or pass {CHANGES_FLAG} to apply the changes"
    if all(change.kind in (ARGUMENTS, VERSIONS) for change in changes):
        kinds = ",".join(sorted({change.kind for change in changes}))
        text += f", or set {DESPITE_VARIABLE}={kinds} to continue with the saved values of all variables"
    return text


def why_rounding_may_differ(saved: ScriptIdentity) -> str | None:
    """Return why the coming steps may round differently from those of the saved job, or None."""
    now = _hardware()
    return None if saved.hardware == now else f"it was saved on {saved.hardware}, and this rank has {now}"


def _imported_text(path: str) -> bytes | None:
    """Return the text of a module as this process runs it, which in a replacement may not be that of its file."""
    text = process_inputs().imports.supplied_texts.get(os.path.abspath(path))
    return _read(path) if text is None else text


def _read(path: str) -> bytes | None:
    """Return the contents of a regular file."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path):
            with open(path, "rb") as file:
                return file.read()
    return None


def _digest(text: bytes) -> str:
    return hashlib.sha256(text).hexdigest()[:32]


@functools.cache
def _edit(path: str, packed: str, new: bytes) -> SourceEdit:
    return SourceEdit(path, unpack(packed), new)


def _shares_half_of_lines(old: bytes, new: bytes) -> bool:
    """Tell an edited file from another one, much as git detects a rename."""
    old_lines = set(map(bytes.strip, old.splitlines())) - {b""}
    new_lines = set(map(bytes.strip, new.splitlines())) - {b""}
    return 2 * len(old_lines & new_lines) >= max(len(old_lines), len(new_lines))


def _version(name: str, variables: Mapping[str, object]) -> str:
    """Read a library's version without running its code. Returns "" for a submodule or the standard library."""
    if "." in name or name in sys.stdlib_module_names:
        return ""
    if isinstance(version := variables.get("__version__"), str):
        return str(version)
    if not isinstance(path := variables.get("__file__"), str):
        return ""
    folder = os.path.dirname(path)
    return _installed(os.path.dirname(folder) if "__path__" in variables else folder).get(name.lower(), "")


@functools.cache
def _installed(folder: str) -> dict[str, str]:
    """Return the versions of the distributions in a directory, by name."""
    try:
        stems = [
            name.removesuffix(".dist-info") for name in os.listdir(folder) if name.endswith(".dist-info")
        ]
    except OSError:
        return {}
    return {name.lower(): version for name, _, version in (stem.partition("-") for stem in stems)}


def _python() -> str:
    return f"{platform.machine()} {platform.python_implementation()} {platform.python_version()}"


def _uses_gpu() -> bool:
    return (torch := sys.modules.get("torch")) is not None and torch.cuda.is_initialized()


def _devices() -> str:
    if local_rank_is_virtual():
        return "--virtual-local-rank"
    return f"{os.environ.get('LOCAL_WORLD_SIZE', '1')} ranks per node"


def _hardware() -> str:
    if (torch := sys.modules.get("torch")) is None:
        return ""
    if _uses_gpu():
        return str(torch.cuda.get_device_name())
    return f"{torch.get_num_threads()} {torch.backends.cpu.get_cpu_capability()} CPU threads"
