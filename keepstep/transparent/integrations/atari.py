"""Restores the emulators of the Arcade Learning Environment (ale-py) by replaying their latest calls.

`cloneState` is not enough. It lacks the previous action, which sticky actions repeat, the screen and parts of the video
chip, and no method sets these. But the latest frames determine them. So an emulator records its calls in stretches, each
of which begins with a cloned state. The oldest stretch may replay wrongly, but it rebuilds what the clones lack, and the
next clone corrects the rest. A snapshot also has a checksum of the emulator, and a restore that does not reach it is
reported.
"""

from __future__ import annotations

import collections
import functools
import os
import zlib
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent.snapshot.large_data.pools import dumps, loads
from keepstep.transparent.snapshot.rules import SnapshotRule, UncopyableError, register_rule

_SETTERS = ("setBool", "setFloat", "setInt", "setString")
_MUTATORS = ("act", "reset_game", "restoreState", "restoreSystemState", "setDifficulty", "setMode", "setRAM")
_RECORDED = ("loadROM", *_SETTERS, *_MUTATORS)

_STRETCH_CALLS = 128
_MAX_STRETCH_CALLS = 4 * _STRETCH_CALLS
_KEPT_STRETCHES = 2  # besides the one that is being recorded
# For this long after a reset, some games stop in the middle of a video frame. A clone does not show that.
_STARTUP_FRAMES = 64

#: The value of each setting, by its setter and its key.
_Settings = dict[tuple[str, str], Any]


class _Game(NamedTuple):
    """A call of `loadROM`, which is when settings take effect."""

    path: str
    settings: _Settings

    def plays_like(self, other: _Game) -> bool:
        """Return whether a cloned state continues alike in both. It has the generator, so seeds may differ."""
        no_seed = {("setInt", "random_seed"): None}
        return self.path == other.path and self.settings | no_seed == other.settings | no_seed


def _plain(argument: Any) -> Any:
    """Return the value of an action or a number. An array may change later, and an enumeration is slow to pickle."""
    return argument.item() if hasattr(argument, "item") else getattr(argument, "value", argument)


class _Recording:
    """The calls that lead to one emulator's state.

    Args:
        native: The class of ale-py. Calls through it are not recorded, and do not reach the script's subclass.
    """

    def __init__(self, native: Any) -> None:
        self._native = native
        self._settings: _Settings = {}
        self._game: _Game | None = None
        self._stretches: collections.deque[bytes] = collections.deque(maxlen=_KEPT_STRETCHES)
        self._start: Any = None  # the clone before `_calls`, or None if they follow `loadROM`
        self._calls: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = []
        self._captured: tuple[Any, ...] | None = None
        self.error: str | None = None
        self.has_diverged = False

    def add(self, emulator: Any, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Record a call that has succeeded."""
        self._captured = None
        if method in _SETTERS:
            key, value = args
            self._settings[method, key] = _plain(value)
        elif method == "loadROM":
            self._game = _Game(self._native.getString(emulator, "rom_file"), dict(self._settings))
            self._stretches.clear()
            self._start = None
            self._calls = []
        else:
            keywords = {name: _plain(value) for name, value in kwargs.items()}
            self._calls.append((method, tuple(map(_plain, args)), keywords))
            if len(self._calls) >= _STRETCH_CALLS:
                self._end_stretch(emulator)

    def _end_stretch(self, emulator: Any) -> None:
        is_starting = self._native.getEpisodeFrameNumber(emulator) < _STARTUP_FRAMES
        if is_starting and len(self._calls) < _MAX_STRETCH_CALLS:
            return
        self._stretches.append(dumps((self._start, self._calls)))
        self._start = self._native.cloneSystemState(emulator)
        self._calls = []

    def capture(self, emulator: Any) -> tuple[Any, ...]:
        """Return a checksum, the setup and the stretches. Between rollouts, the result is the same object."""
        if self._captured is None:
            checksum = self._checksum(emulator)
            setup = dumps((self._settings, self._game and tuple(self._game)))
            self._captured = (checksum, setup, *self._stretches, dumps((self._start, self._calls)))
        return self._captured

    def restore(self, emulator: Any, captured: tuple[Any, ...]) -> None:
        """Bring the emulator and this recording to a result of `capture`."""
        checksum, setup, *pickles = captured
        settings, game = loads(setup)
        game = game and _Game(*game)
        stretches = list(map(loads, pickles))
        if game is not None:
            oldest_clone, _ = stretches[0]
            # Loading takes longer than the whole replay.
            if oldest_clone is None or self._game is None or not game.plays_like(self._game):
                self._load(emulator, game)
            if oldest_clone is not None:
                self._pass_startup(emulator)
            self._replay(emulator, stretches)
        self._apply(emulator, settings)
        self._settings = settings
        self._game = game
        self._stretches = collections.deque(pickles[:-1], maxlen=_KEPT_STRETCHES)
        self._start, self._calls = stretches[-1]
        self._captured = None
        self.has_diverged = self._checksum(emulator) != checksum

    def _checksum(self, emulator: Any) -> int:
        if self._game is None:  # the methods below would crash
            return 0
        clone = dumps(self._native.cloneSystemState(emulator))
        return zlib.crc32(self._native.getScreen(emulator), zlib.crc32(clone))

    def _apply(self, emulator: Any, settings: _Settings) -> None:
        """Set `settings`, and the default of any other that this emulator has changed."""
        defaults = {
            (setter, key): getattr(self._native(), setter.replace("set", "get"))(key)
            for setter, key in self._settings.keys() - settings.keys()
        }
        for (setter, key), value in (defaults | settings).items():
            getattr(self._native, setter)(emulator, key, value)

    def _load(self, emulator: Any, game: _Game) -> None:
        path = game.path
        # The package may be elsewhere on this node, and `loadROM` ends the process if its file is missing.
        if not os.path.exists(path):
            own_folder = os.path.dirname(self._native.getString(emulator, "rom_file"))
            path = os.path.join(own_folder, os.path.basename(path))
        if not os.path.exists(path):
            raise FileNotFoundError(f"its game {game.path} does not exist on this node")
        self._apply(emulator, game.settings)
        self._native.loadROM(emulator, path)

    def _pass_startup(self, emulator: Any) -> None:
        self._native.reset_game(emulator)
        for _ in range(_STARTUP_FRAMES):
            self._native.act(emulator, 0)

    def _replay(self, emulator: Any, stretches: list[Any]) -> None:
        for clone, calls in stretches:
            # The clones of a few games round some values, so a replay that is right is better left alone.
            if clone is not None and dumps(clone) != dumps(self._native.cloneSystemState(emulator)):
                self._native.restoreSystemState(emulator, clone)
            for method, args, kwargs in calls:
                getattr(self._native, method)(emulator, *args, **kwargs)


class _Emulators(SnapshotRule):
    why_rest_is_left_out = "the state has the recording"

    def __init__(self, recorded: Any) -> None:
        self._recorded = recorded

    def capture(self, obj: Any) -> object:
        if (error := obj._recording.error) is not None:
            raise UncopyableError(
                f"a call of this Atari emulator could not be recorded ({error})",
                "Pass it plain numbers, and use a release of ale-py that Keepstep is tested with.",
            )
        return obj._recording.capture(obj)

    def omission_reason(self, obj: Any) -> str | None:
        if obj._recording.has_diverged:
            return "this Atari emulator differs after a restore, because ale-py saves only a part of its game"
        return None

    def create(self, cls: Any, state: Any, existing: Any | None) -> object:
        if existing is not None:
            return existing
        emulator = self._recorded.__new__(cls)
        self._recorded.__init__(emulator)
        return emulator

    def restore(self, obj: Any, state: Any) -> None:
        obj._recording.restore(obj, state)


def _with_recording(native: Any, method: str) -> Callable[..., Any]:
    original = getattr(native, method)

    @functools.wraps(original, assigned=("__name__", "__doc__"), updated=())
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = original(self, *args, **kwargs)
        try:
            self._recording.add(self, method, args, kwargs)
        except Exception as error:  # the script trains on, and the next capture reports it
            self._recording = _Recording(native)
            self._recording.error = repr(error)
        return result

    # A snapshot of a bound method names its function.
    call.__module__ = native.__module__
    call.__qualname__ = f"{native.__qualname__}.{method}"
    return call


def _install(module: ModuleType, patches: Patches) -> None:
    native: Any = module.ALEInterface

    # A native emulator has neither attributes nor weak references, so only a subclass can own its recording.
    class ALEInterface(native):
        __module__ = native.__module__
        __qualname__ = native.__qualname__
        __slots__ = ("_recording",)

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self._recording = _Recording(native)

    for method in _RECORDED:
        setattr(ALEInterface, method, _with_recording(native, method))
    patches.assign_everywhere(native, ALEInterface)
    register_rule(ALEInterface, _Emulators(ALEInterface), patches)


INTEGRATIONS = (
    Integration(
        name="Arcade Learning Environment",
        distributions=("ale-py",),
        tested=("0.12",),
        purpose="Restores Atari emulators, with their screens and sticky actions.",
        adapters=(
            Adapter(
                module="ale_py",
                targets=tuple(f"ALEInterface.{method}" for method in (*_RECORDED, "cloneSystemState")),
                install=_install,
                consequence="a job that holds an Atari emulator is unprotected",
                before_torch=True,
            ),
        ),
    ),
)
