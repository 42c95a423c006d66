"""The settings that native code keeps for the process or the thread, such as torch's flags and NumPy's error handling."""

from __future__ import annotations

import csv
import decimal
import locale
import logging
import operator
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from keepstep.worker.process.columns import column

# The getter and setter of each flag in `torch._C`. A build may lack some.
_TORCH_FLAGS = (
    ("is_grad_enabled", "_set_grad_enabled"),
    ("get_default_dtype", "_set_default_dtype"),
    ("get_num_threads", "set_num_threads"),
    ("is_anomaly_enabled", "set_anomaly_enabled"),
    ("is_autocast_cache_enabled", "set_autocast_cache_enabled"),
    *(
        (f"_get_{name}_sdp_enabled", f"_set_sdp_use_{name}")
        for name in ("flash", "fa3", "mem_efficient", "math", "cudnn", "overrideable")
    ),
    *(
        (f"_get_{name}", f"_set_{name}")
        for name in """cudnn_enabled cudnn_benchmark cudnn_deterministic cudnn_allow_tf32 cudnn_depthwise_kernel
        float32_matmul_precision cublas_allow_fp16_reduced_precision_reduction cublas_allow_fp16_accumulation
        cublas_allow_bf16_reduced_precision_reduction math_sdp_allow_fp16_bf16_reduction sdp_priority_order
        mkldnn_enabled mkldnn_deterministic nnpack_enabled miopen_immediate qengine sm_carveout_experimental
        deterministic_fill_uninitialized_memory""".split()  # noqa: SIM905
    ),
)
# An operation inherits from its backend, and that from "generic", so the order matters.
_PRECISIONS = (
    ("generic", "all"),
    *((backend, op) for backend in ("cuda", "mkldnn") for op in ("all", "matmul", "conv", "rnn")),
)
_DECIMAL_FIELDS = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp")
_DENORMAL = 5e-324
_REFUSED = "<refused>"


class _Setting(NamedTuple):
    read: Callable[[], Any]
    write: Callable[[Any], object]


class NativeSettings:
    """Captures the settings that have changed since the first capture.

    What they were until then may differ between nodes, and a replacement has set it up for itself.
    """

    def __init__(self) -> None:
        self._settings = dict(_standard_settings())
        if (numpy := sys.modules.get("numpy")) is not None:
            self._settings.update(_numpy_settings(numpy))
        if (torch := sys.modules.get("torch")) is not None:
            self._settings.update(_torch_settings(torch))
        self._readers = column(self._settings.values(), "read")
        self._initial = {name: _read(setting) for name, setting in self._settings.items()}
        self._changed: set[str] = set()  # at any time, so that the next replacement gets them too

    def capture(self) -> dict[str, Any]:
        """Return the changed settings by name."""
        try:
            values = list(map(operator.call, self._readers))
        except RuntimeError:
            values = list(map(_read, self._settings.values()))
        now = dict(zip(self._settings, values, strict=True))
        if not self._changed and now == self._initial:
            return {}
        changes = {
            name: value
            for name, value in now.items()
            if value != self._initial[name] or name in self._changed
        }
        self._changed.update(changes)
        return changes

    def restore(self, changes: Mapping[str, Any]) -> None:
        """Take on a result of `capture`, and undo this process's other changes."""
        self._changed = set(changes)
        for name, setting in self._settings.items():
            value = changes.get(name, self._initial[name])
            if value != _REFUSED and value != _read(setting):
                setting.write(value)


class LogLevels:
    """The levels that training has given the setup's loggers. Scripts ask for them before they compute diagnostics."""

    def __init__(self) -> None:
        known = list(logging.root.manager.loggerDict.values())
        self._loggers = [logging.root, *(logger for logger in known if isinstance(logger, logging.Logger))]
        self._seen = column(self._loggers, "level")
        self._changes: dict[str, int] = {}

    def capture(self) -> dict[str, int]:
        """Return the levels that have changed at any time, by the logger's name."""
        if (levels := column(self._loggers, "level")) != self._seen:
            rows = zip(self._loggers, self._seen, levels, strict=True)
            self._changes.update({logger.name: level for logger, seen, level in rows if level != seen})
            self._seen = levels
        return dict(self._changes)

    def restore(self, changes: Mapping[str, int]) -> None:
        """Take on a result of `capture`."""
        for logger in self._loggers:
            if logger.name in changes:
                logger.setLevel(changes[logger.name])


def _read(setting: _Setting) -> Any:
    try:
        return setting.read()
    except RuntimeError:  # torch refuses the old precision getters once a script has used the new setters
        return _REFUSED


def _standard_settings() -> Iterator[tuple[str, _Setting]]:
    yield "recursion limit", _Setting(sys.getrecursionlimit, sys.setrecursionlimit)
    yield "integer digits", _Setting(sys.get_int_max_str_digits, sys.set_int_max_str_digits)
    yield "csv field size", _Setting(csv.field_size_limit, csv.field_size_limit)
    yield "locale", _Setting(*[partial(locale.setlocale, locale.LC_ALL)] * 2)
    yield "decimal", _Setting(_read_decimal, _write_decimal)
    yield "warnings", _Setting(_read_filters, _write_filters)


def _read_decimal() -> tuple[Any, ...]:
    context = decimal.getcontext()
    return *(getattr(context, name) for name in _DECIMAL_FIELDS), tuple(context.traps.copy().values())


def _write_decimal(values: tuple[Any, ...]) -> None:
    context = decimal.getcontext()
    for name, value in zip(_DECIMAL_FIELDS, values, strict=False):
        setattr(context, name, value)
    context.traps = dict(zip(context.traps, values[-1], strict=True))


def _read_filters() -> list[Any] | None:
    """Return the warning filters if one of them raises. Others only decide what is printed."""
    return list(warnings.filters) if "error" in [rule[0] for rule in warnings.filters] else None


def _write_filters(filters: list[Any] | None) -> None:
    kept = filters or [rule for rule in warnings.filters if rule[0] != "error"]
    warnings.resetwarnings()  # also forgets which warnings have been shown
    warnings.filters.extend(kept)  # type: ignore[attr-defined]


def _numpy_settings(numpy: Any) -> Iterator[tuple[str, _Setting]]:
    yield "numpy errors", _Setting(numpy.geterr, lambda modes: numpy.seterr(**modes))
    yield "numpy error handler", _Setting(numpy.geterrcall, numpy.seterrcall)
    yield "numpy buffer size", _Setting(numpy.getbufsize, numpy.setbufsize)
    yield (
        "numpy printing",
        _Setting(numpy.get_printoptions, lambda options: numpy.set_printoptions(**options)),
    )


def _torch_settings(torch: Any) -> Iterator[tuple[str, _Setting]]:
    native = torch._C
    for getter, setter in _TORCH_FLAGS:
        if hasattr(native, getter) and hasattr(native, setter):
            yield getter, _Setting(getattr(native, getter), partial(_call, getattr(native, setter)))
    if hasattr(native, "_get_fp32_precision_getter"):
        for where in _PRECISIONS:
            read, write = native._get_fp32_precision_getter, native._set_fp32_precision_setter
            yield "precision {} {}".format(*where), _Setting(partial(read, *where), partial(write, *where))
    for library in ("linalg", "blas"):
        read, write = (getattr(native, f"_{verb}_{library}_preferred_backend") for verb in ("get", "set"))
        yield f"{library} library", _Setting(read, write)
    for device in ("cpu", "cuda"):
        for read, write in (
            (native.is_autocast_enabled, native.set_autocast_enabled),
            (native.get_autocast_dtype, native.set_autocast_dtype),
        ):
            yield f"{read.__name__} {device}", _Setting(partial(read, device), partial(write, device))
    yield (
        "deterministic",
        _Setting(
            lambda: (
                native._get_deterministic_algorithms(),
                native._get_deterministic_algorithms_warn_only(),
            ),
            lambda mode: torch.use_deterministic_algorithms(mode[0], warn_only=mode[1]),
        ),
    )
    # There is no getter, but the setting applies to all arithmetic of the thread.
    yield "flush denormal", _Setting(lambda: not _DENORMAL * 1.0, torch.set_flush_denormal)
    yield "default device", _Setting(partial(_read_default_device, torch), torch.set_default_device)
    yield "compiler stance", _Setting(_read_stance, partial(_write_stance, torch))


def _call(setter: Callable[..., object], value: Any) -> None:
    setter(*value) if type(value) is tuple else setter(value)


def _read_default_device(torch: Any) -> Any:
    """Unlike `torch.get_default_device`, this ignores `with torch.device(...)` and creates no tensor."""
    context = getattr(torch._GLOBAL_DEVICE_CONTEXT, "device_context", None)
    return None if context is None else context.device


def _read_stance() -> tuple[Any, Any]:
    stance = getattr(sys.modules.get("torch._dynamo.eval_frame"), "_stance", None)
    return ("default", None) if stance is None else (stance.stance, stance.backend)


def _write_stance(torch: Any, value: tuple[Any, Any]) -> None:
    torch.compiler.set_stance(value[0], force_backend=value[1])
