"""Record the `SetupInputs` of a script, from its first line until its training starts. Must not import torch.

That happens only in a job that saves checkpoints. `setup_recorder` reports the files, and `os.environ` is patched here.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import time
from collections.abc import Iterator, Sequence
from types import FrameType, ModuleType
from typing import Any

from keepstep.core.launch import MODEL_AWARE, RECORD_INPUTS_VARIABLE, TRANSPARENT
from keepstep.inputs.cache_paths import is_cache
from keepstep.inputs.placement_variables import PLACEMENT_NAME
from keepstep.inputs.secret_values import CONCEALED, conceal
from keepstep.patching.patches import Patches
from keepstep.system.code_origin import CodeOrigin, origin_of
from keepstep.worker.process import mode
from keepstep.worker.process.inputs import setup_inputs
from keepstep.worker.process.inputs.job_times import agent_created_ns
from keepstep.worker.process.inputs.launch_details import MAX_TEXT_CHARS, LaunchDetails
from keepstep.worker.process.inputs.setup_inputs import (
    CONFIGURATION_SUFFIXES,
    GENERATED,
    SYSTEM_FILE,
    SetupInputs,
)
from keepstep.worker.process.inputs.setup_recorder import SetupListener, setup_recorder
from keepstep.worker.process.output import print_own

MAX_FILES = 1000
MAX_LARGE_FILES = 64
_MAX_LISTED_NAMES = 100_000
_MAX_SEARCHED_BYTES = 128 << 10  # for the details of the launch, in settings and in other files each

_FOREIGN_FILE = re.compile(r"^/dev/|/(site|dist)-packages/")
# These read on behalf of their caller.
_INTERMEDIARIES = re.compile(
    r"os|posixpath|_?collections.abc|pathlib.*|codecs"
    r"|keepstep\..*\.(patches|file_api|input_recorder|setup_recorder|rank_environment|restarting\.guard)"
)
_SETTINGS_LIBRARIES = frozenset(
    """click configargparse decouple dotenv draccus dynaconf environs gin hydra jsonargparse omegaconf pydantic_settings
    simple_parsing toml typer tyro yacs""".split()  # noqa: SIM905
)
_PARSERS = frozenset(
    ("json", "yaml", "toml", "tomllib", "tomli", "tomlkit", "safe_load", "OmegaConf", "exec")
)


class InputRecorder(SetupListener):
    """Watches the reads of all threads between `start` and `finish`. Child processes are not watched.

    Which files are configuration is a guess, so a resume must name changes of the others too. Transparent mode finds
    those in its `InputRecord`. Model-aware mode has none, and gets the script's other files from here.
    """

    serves_model_aware_mode = True

    def __init__(self, arguments: Sequence[str], package: str = "") -> None:
        self._arguments, self._package = list(arguments), package
        self._directory, self._pid, self._started_ns = os.getcwd(), os.getpid(), time.time_ns()
        self._environment = {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.items()}
        # Native code, an import or a later part of the script may read these.
        self._files = {
            self._name(path): digest
            for path, digest in setup_inputs.named_configuration(arguments, self._directory).items()
            if path.endswith(".py") or setup_inputs.holds_settings(path)
        }
        self._other_files: dict[str, str] = {}
        self._large_files: dict[str, str] = {}
        self._library_files: list[str] = []
        self._variables: dict[str, None] = {}
        self.launch = LaunchDetails(
            self._environment, self._directory, agent_created_ns() or self._started_ns
        )
        for path in setup_inputs.named_paths(arguments):
            self.launch.note_path(path)
        self._texts: dict[str, str] = {}  # by digest, until the recording ends
        self._room_bytes = dict.fromkeys((True, False), _MAX_SEARCHED_BYTES)  # by whether it is for settings
        self._lasting: dict[str, str] = {}
        for name, digest in self._files.items():
            with contextlib.suppress(OSError), open(name, "rb") as file:
                self._keep_text(name, digest, file.fileno())
        self._listed: dict[int, str] = {}  # by id, the names that iterating over the environment has created
        self._compiler_patches = Patches()
        self._variable_patches = Patches()
        self._is_watching = self._is_complete = False

    def start(self) -> None:
        """Install the patches."""
        self._is_watching = self._is_complete = True
        setup_recorder().attach(self)
        self._variable_patches.method(os._Environ, "__getitem__", self._read_variable)
        self._variable_patches.method(os._Environ, "__iter__", self._list_variables)
        self._compiler_patches.on_import({"torch._dynamo.output_graph": self._watch_compiler})

    def stop(self) -> None:
        """Remove the patches. Later calls do nothing."""
        if not self._is_watching:
            return
        self._is_watching = False
        super().stop()
        self._compiler_patches.remove()
        self._variable_patches.remove()
        self._listed.clear()

    def finish(self, saved: SetupInputs | None = None) -> SetupInputs:
        """Stop, and return the inputs. They include the variables of `saved`, even if this setup has not read them."""
        self.stop()
        values = {
            name: self._environment.get(name)
            for name in (*self._variables, *(saved.variables if saved else ()))
        }
        arguments = setup_inputs.conceal_arguments(self._arguments)
        variables = {name: value and conceal(name, value) for name, value in values.items()}
        for name, value in values.items():
            self._keep_concealed(variables[name] or "", f"{name}={value}")
        for position, shown in enumerate(arguments):
            is_option_value = (
                position > 0 and not shown.startswith("-") and arguments[position - 1].startswith("-")
            )
            self._keep_concealed(shown, " ".join(self._arguments[position - is_option_value : position + 1]))
        while self._texts:
            key, text = self._texts.popitem()
            if (digest := self.launch.digest_without(text)) is not None:
                self._lasting[key] = digest
        return SetupInputs(
            arguments=arguments,
            files=self._files | self._model_aware_files(),
            variables=variables,
            is_complete=self._is_complete,
            lasting=dict(sorted(self._lasting.items())),
            library_files=list(self._library_files),
        )

    def _keep_concealed(self, shown: str, text: str) -> None:
        if placeholder := CONCEALED.search(shown):
            self._texts[placeholder[0]] = text

    def _keep_text(self, name: str, digest: str, descriptor: int) -> None:
        """The details of the launch are known only at the end of the setup, when the file may have changed."""
        size_bytes = os.fstat(descriptor).st_size
        is_settings = setup_inputs.holds_settings(name)
        if digest != GENERATED and size_bytes <= min(MAX_TEXT_CHARS, self._room_bytes[is_settings]):
            with contextlib.suppress(UnicodeDecodeError):
                self._texts[digest] = os.pread(descriptor, size_bytes, 0).decode()
                self._room_bytes[is_settings] -= size_bytes

    def _model_aware_files(self) -> dict[str, str]:
        if mode.chosen() != MODEL_AWARE:
            return {}
        if len(self._other_files) > MAX_FILES:
            self._report_limit(self._other_files.popitem()[0])
        others = self._other_files | self._large_files
        return {name: digest for name, digest in others.items() if name not in self._files}

    def _reader(self) -> tuple[FrameType, str, bool]:
        """Return the frame that reads, its top-level package, and whether it is the user's code."""
        if os.getpid() != self._pid:
            self.stop()
        frame = sys._getframe(1)
        while frame.f_back is not None and _INTERMEDIARIES.fullmatch(str(frame.f_globals.get("__name__"))):
            frame = frame.f_back
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        is_users = (
            package in ("__main__", self._package) or origin_of(frame.f_code.co_filename) is CodeOrigin.SCRIPT
        )
        return frame, package, is_users and package not in ("keepstep", "torch")

    # ---- environment variables ------------------------------------------------------------------

    def _watch_compiler(self, module: ModuleType) -> None:
        if (graph := getattr(module, "OutputGraph", None)) is not None:
            self._compiler_patches.method(graph, "__init__", self._before_compiling)

    def _before_compiling(self, original: Any, /, *args: Any, **kwargs: Any) -> None:
        """torch.compile traces reads of `os.environ`, and the patches would break its graph."""
        self._variable_patches.remove()
        original(*args, **kwargs)

    def _list_variables(self, original: Any, environment: Any) -> Iterator[str]:
        """A copy looks up the very objects that this yields, whereas a script brings its own strings."""
        if len(self._listed) > _MAX_LISTED_NAMES:
            self._listed.clear()
        for name in original(environment):
            if len(name) > 1:  # Python shares shorter strings
                self._listed[id(name)] = name
            yield name

    def _read_variable(self, original: Any, environment: Any, name: Any) -> Any:
        value = None
        try:
            return (value := original(environment, name))
        finally:
            # A value that the script has set itself is no input.
            if (
                isinstance(name, str)
                and id(name) not in self._listed
                and value == self._environment.get(name)
            ):
                _, package, is_users = self._reader()
                if (is_users or package in _SETTINGS_LIBRARIES) and not PLACEMENT_NAME.fullmatch(name):
                    if name not in self._variables:
                        self.launch.note_path(value or "")
                    self._variables[name] = None

    # ---- files ----------------------------------------------------------------------------------

    def _name(self, path: str) -> str:
        return setup_inputs.recorded_name(path, self._directory)

    def opened(self, path: str, *, writes: bool, descriptor: int | None = None) -> None:
        if descriptor is None:
            return
        name = self._name(path)
        if writes:
            for files in (self._files, self._other_files, self._large_files):
                if name in files:
                    files[name] = GENERATED
        elif name not in self._files:
            with contextlib.suppress(OSError):  # the script cannot read it either
                self._note_read(name, descriptor)

    def _note_read(self, name: str, descriptor: int) -> None:
        frame, package, is_users = self._reader()
        if os.fstat(descriptor).st_size > setup_inputs.MAX_FILE_BYTES:
            self._note_large_file(name, descriptor, package)
        elif self._is_configuration(name, frame, package, is_users=is_users):
            if len(self._files) >= MAX_FILES * (2 if setup_inputs.holds_settings(name) else 1):
                self._report_limit(name)
            elif (digest := self._digest(descriptor)) is not None:
                self._files[name] = digest
                self._keep_text(name, digest, descriptor)
                if not is_users and package not in _SETTINGS_LIBRARIES:
                    self._library_files.append(name)
        elif mode.chosen() == TRANSPARENT or name in self._other_files:
            return
        # Model-aware mode lets code change freely.
        elif is_users and not name.endswith(".py") and len(self._other_files) <= MAX_FILES:
            is_secret = setup_inputs.is_in_secrets(name, self._directory)
            if (digest := self._digest(descriptor, reads=not is_secret)) is not None:
                self._other_files.setdefault(name, digest)
                if not is_secret:
                    self._keep_text(name, digest, descriptor)

    def _note_large_file(self, name: str, descriptor: int, package: str) -> None:
        """Data is mostly opened by a library, such as NumPy."""
        if (
            mode.chosen() == TRANSPARENT
            or name in self._large_files
            or len(self._large_files) >= MAX_LARGE_FILES
        ):
            return
        if not _is_foreign(name, package) and (digest := setup_inputs.digest_of_large_file(descriptor)):
            self._large_files[name] = GENERATED if self._is_new(descriptor) else digest

    def _is_configuration(self, name: str, frame: FrameType, package: str, *, is_users: bool) -> bool:
        if _is_foreign(name, package):
            return False
        if name.endswith(".py"):  # many scripts log their own source
            return (
                is_users and "exec" in frame.f_code.co_names and name != self._name(frame.f_code.co_filename)
            )
        if is_users:
            return name.endswith(CONFIGURATION_SUFFIXES) or not _PARSERS.isdisjoint(frame.f_code.co_names)
        if package in _SETTINGS_LIBRARIES or package == "argparse":
            return True
        return name.endswith(CONFIGURATION_SUFFIXES) and not SYSTEM_FILE.search(os.path.join(".", name))

    def _digest(self, descriptor: int, *, reads: bool = True) -> str | None:
        """Identify a small file by its contents, or else by its time, which gives no short password away."""
        if (digest := setup_inputs.digest_of_file(descriptor)) is None:
            return None
        if self._is_new(descriptor):
            return GENERATED
        return digest if reads else f"{os.fstat(descriptor).st_mtime_ns:032x}"

    def _is_new(self, descriptor: int) -> bool:
        return self._started_ns <= os.fstat(descriptor).st_mtime_ns <= time.time_ns()

    def _report_limit(self, name: str) -> None:
        if self._is_complete:
            text = f"the setup reads over {MAX_FILES} small files: a resume will not notice changes in {name} and others"
            print_own(f"keepstep: {text}")
        self._is_complete = False


def _is_foreign(name: str, package: str) -> bool:
    """Return whether a file that `package` reads belongs to Keepstep, an installation or a cache."""
    is_installed = _FOREIGN_FILE.search(os.path.join(".", name)) is not None
    return package == "keepstep" or is_installed or is_cache(os.path.dirname(name))


_recorder: InputRecorder | None = None


def begin(command: Sequence[str]) -> None:
    """Start recording if the job saves checkpoints. Call it right before running `[python, -u, ...]`."""
    global _recorder
    if _recorder is None and os.environ.get(RECORD_INPUTS_VARIABLE):
        first, *arguments = command[2:]
        target = arguments.pop(0) if first in ("-m", "-c") else ""
        _recorder = InputRecorder(arguments, target.partition(".")[0] if first == "-m" else "")
        _recorder.start()


def stop() -> None:
    """End the recording, if there is one."""
    if _recorder is not None:
        _recorder.stop()


def finish(saved: SetupInputs | None = None) -> SetupInputs:
    """See `InputRecorder.finish`. Without a recording, only the arguments and the files that they name are known."""
    return (_recorder or InputRecorder(sys.argv[1:])).finish(saved)


def launch_details() -> LaunchDetails:
    """Return the details of this launch."""
    return (_recorder or InputRecorder(sys.argv[1:])).launch


def encoded() -> bytes:
    """End the recording and return its result, or nothing if there is none."""
    return b"" if _recorder is None else _recorder.finish().encode()
