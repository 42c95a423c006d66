"""Points the `logging` module's file handlers at the lost rank's files, whose names may hold a time or a PID."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import compress, repeat
from typing import Any

from keepstep.transparent.external.api import ExternalResource
from keepstep.transparent.external.service import integration_for


class LogFiles(ExternalResource):
    """Handlers are matched by their logger and their position in it."""

    module = "logging"
    consequence = "a replacement may write its log to other files"
    _targets = ("FileHandler",)

    def describe_library(self) -> tuple[Any, ...]:
        return tuple(
            (name, position, handler.baseFilename, handler.level, *_format(handler))
            for name, position, handler in _file_handlers()
        )

    def attach_library(self, description: tuple[Any, ...] | None) -> None:
        handlers = {(name, position): handler for name, position, handler in _file_handlers()}
        known = {handler.baseFilename: handler for handler in handlers.values()}
        for name, position, path, level, line, date in description or ():
            if (handler := handlers.get((name, position))) is None:  # added after the first step
                if (handler := known.get(path)) is None:
                    handler = known[path] = logging.FileHandler(path, delay=True)
                    handler.setLevel(level)
                    handler.setFormatter(logging.Formatter(line, date))
                logging.getLogger(name).addHandler(handler)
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
