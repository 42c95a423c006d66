"""Points the `logging` module's file handlers at the lost rank's files, whose names may hold a time or a PID."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import compress, repeat
from typing import Any

from keepstep.transparent import notices
from keepstep.transparent.external.api import ExternalResource
from keepstep.transparent.external.service import integration_for
from keepstep.transparent.journal.outputs import live_file_handlers
from keepstep.transparent.process.unchanged import Unchanged
from keepstep.worker.process import native
from keepstep.worker.process.columns import column


class LogFiles(ExternalResource):
    """Handlers are matched by their logger and their position in it.

    One behind a queue or another handler has None for its logger, and its class's name for its position.
    """

    module = "logging"
    consequence = "a replacement may write its log to other files"
    _targets = ("FileHandler",)
    _loggers: Unchanged | None = None  # as of the last scan
    _handlers: list[tuple[str, int, logging.FileHandler]]

    def _attached(self) -> list[tuple[str, int, logging.FileHandler]]:
        """Scan the hundreds of loggers only if one of them has changed."""
        if native.fast_checks is None:
            return list(_file_handlers())
        if self._loggers is None or not self._loggers.holds():
            manager = logging.root.manager
            known = [logging.root, *manager.loggerDict.values()]
            loggers = [logger for logger in known if isinstance(logger, logging.Logger)]
            registry = [vars(manager), manager.loggerDict]
            self._loggers = Unchanged([*registry, *map(vars, loggers), *column(loggers, "handlers")])
            self._handlers = list(_file_handlers())
        return self._handlers

    def describe_library(self) -> tuple[Any, ...]:
        attached = self._attached()
        indirect = [(None, type(handler).__qualname__, handler) for handler in _others(attached)]
        return tuple(
            (name, position, handler.baseFilename, handler.level, *_format(handler))
            for name, position, handler in (*attached, *indirect)
        )

    def attach_library(self, description: tuple[Any, ...] | None) -> None:
        attached = list(_file_handlers())
        _attach_indirect(
            _others(attached), [(kind, path) for name, kind, path, *_ in description or () if name is None]
        )
        handlers = {(name, position): handler for name, position, handler in attached}
        known = {handler.baseFilename: handler for handler in handlers.values()}
        for name, position, path, level, line, date in description or ():
            if name is None:
                continue
            if (handler := handlers.get((name, position))) is None:  # added after the first step
                if (handler := known.get(path)) is None:
                    handler = known[path] = logging.FileHandler(path, delay=True)
                    handler.setLevel(level)
                    handler.setFormatter(logging.Formatter(line, date))
                logging.getLogger(name).addHandler(handler)
            _point_at(handler, path)


def _attach_indirect(handlers: list[logging.FileHandler], wanted: list[tuple[str, str]]) -> None:
    """Match pairs of a class's name and a path: by the path if possible, and else in the order of creation."""
    paths = {path for _, path in wanted}
    for kind, path in wanted:
        candidates = [handler for handler in handlers if handler.baseFilename == path] or [
            handler
            for handler in handlers
            if type(handler).__qualname__ == kind and handler.baseFilename not in paths
        ]
        if candidates:
            _point_at(candidates[0], path)
            handlers.remove(candidates[0])
        elif all(handler.baseFilename != path for handler in live_file_handlers()):
            notices.add(
                f"the log {path} is not continued, because its handler belongs to no logger and the script's setup "
                "does not create it. Create it before the first optimizer.step()"
            )


def _point_at(handler: logging.FileHandler, path: str) -> None:
    handler.acquire()
    try:
        handler.mode = "a"  # a handler that opens its file late would truncate it
        if handler.baseFilename != path:
            handler.baseFilename = path
            if handler.stream is not None:
                handler.stream.close()
                handler.stream = None
    finally:
        handler.release()


def _others(attached: list[tuple[str, int, logging.FileHandler]]) -> list[logging.FileHandler]:
    """Return the open file handlers that no logger has."""
    known = [handler for _, _, handler in attached]
    known += getattr(logging.root.manager.loggerDict.get("wandb"), "handlers", ())
    return [
        handler
        for handler in live_file_handlers()
        if handler not in known and not getattr(handler, "_closed", False)
    ]


def _file_handlers() -> Iterator[tuple[str, int, logging.FileHandler]]:
    loggers = {"": logging.root, **logging.root.manager.loggerDict}
    # Few of the hundreds of loggers have a handler.
    for name, logger in compress(
        loggers.items(), map(getattr, loggers.values(), repeat("handlers"), repeat(None))
    ):
        # Weights & Biases adds its own handler only outside the warm-up.
        if isinstance(logger, logging.Logger) and name != "wandb":
            handlers = (handler for handler in logger.handlers if isinstance(handler, logging.FileHandler))
            yield from ((name, position, handler) for position, handler in enumerate(handlers))


def _format(handler: logging.Handler) -> tuple[str | None, str | None]:
    formatter = handler.formatter
    if type(formatter) is logging.Formatter and type(formatter._style) is logging.PercentStyle:
        return formatter._fmt, formatter.datefmt
    return None, None


INTEGRATIONS = (
    integration_for(LogFiles, name="logging", purpose="A replacement appends to the lost rank's log files."),
)
