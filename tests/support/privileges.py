"""The pytest plugin that runs job tests as an ordinary user, if root has started pytest.

Root passes permission checks that Keepstep's users do not. The test process
itself switches, for a test and its fixtures, so that no harness can start a job as root by accident.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import sys
import tempfile
from collections.abc import Generator, Iterator, Mapping
from pathlib import Path

import pytest

from tests.support import lanes, users

_OWN_TEMPORARY_DIR = pytest.StashKey[str]()
_ROOT_VARIABLES = users.personal_variables(os.environ)


def uid_of(item: pytest.Item) -> int:
    """Return the user who runs a test."""
    if not users.can_switch():
        return os.getuid()
    # The wheel lane installs with root's package settings, and starts each installed command as the user.
    keeps_root = {*lanes.UNIT_LANES, "wheel"}.intersection(
        lanes.lanes_of_path(item.nodeid.partition("::")[0])
    )
    return users.ROOT_UID if keeps_root or item.get_closest_marker("root") else users.UID


def shared_dir(config: pytest.Config) -> Path:
    """Return the temporary directory that all pytest-xdist processes of this session share."""
    base = _base_dir(config)
    return base.parent if hasattr(config, "workerinput") else base


@contextlib.contextmanager
def logged_in(uid: int, config: pytest.Config) -> Iterator[None]:
    """Like `users.running_as`, with that user's environment variables."""
    if uid == os.getuid():
        yield
        return
    previous = users.personal_variables(os.environ)
    if uid == users.UID:
        _share_bytecode()
        _set_personal_variables(users.user_environment(previous, shared_dir(config) / "home"))
    else:
        _set_personal_variables(_ROOT_VARIABLES)
    try:
        with users.running_as(uid):
            yield
    finally:
        _set_personal_variables(previous)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Choose a temporary directory for both users. The default is inside one that pytest closes to others."""
    if users.can_switch() and not config.option.basetemp:
        config.option.basetemp = config.stash[_OWN_TEMPORARY_DIR] = tempfile.mkdtemp(prefix="pytest-")


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    if not users.can_switch():
        return
    base = _base_dir(session.config)
    if closed := users.closed_parents(base):
        raise pytest.UsageError(
            f"job tests run as a user who cannot enter {min(closed)}: choose another --basetemp"
        )
    base.chmod(0o755)
    (shared_dir(session.config) / "home").mkdir(exist_ok=True)
    users.give_to_user(base)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    with logged_in(uid_of(item), item.config):
        return (yield)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    if _OWN_TEMPORARY_DIR in session.config.stash and not session.testsfailed:
        shutil.rmtree(session.config.stash[_OWN_TEMPORARY_DIR], ignore_errors=True)


def _base_dir(config: pytest.Config) -> Path:
    return config._tmp_path_factory.getbasetemp()  # as pytest-xdist does; hooks cannot use the fixture


def _set_personal_variables(variables: Mapping[str, str]) -> None:
    for name in users.personal_variables(os.environ):
        del os.environ[name]
    os.environ.update(variables)


@functools.cache
def _share_bytecode() -> None:
    """Share the caches of the code that is inside the checkout."""
    checkout = lanes.ROOT.resolve()
    for folder in {Path(path).resolve() for path in (*sys.path, checkout / "keepstep", checkout / "tests")}:
        if checkout in folder.parents:
            users.share_bytecode(folder)
