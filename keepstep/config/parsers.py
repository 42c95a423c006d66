"""Parsers for setting values. Each takes text and raises ValueError with what it expected."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from keepstep.config.addresses import Endpoint, parse_endpoint
from keepstep.config.units import duration_s
from keepstep.core.timeouts import MAX_TIMEOUT_S, RULES
from keepstep.errors import UsageError
from keepstep.wire.shared_memory import MAX_RECORD_BYTES

MAX_RANKS = 4096
_NOT_FORWARDED = ("KILL", "STOP", "CHLD", "CLD", "PIPE", "SEGV", "BUS", "FPE", "ILL")

# Health sources (keepstep.monitor), in the order of docs/reference/signals.md.
SOURCES = ("host", "kernel", "nvml", "report", "prometheus", "infiniband", "slurm", "kubernetes")

Parse = Callable[[str], Any]


def integer(least: int, most: int = 1_000_000) -> Parse:
    """Return a parser for an integer between `least` and `most`."""

    def parse(text: str) -> int:
        try:
            number = int(text)
        except ValueError:
            raise ValueError(f"must be a whole number, not {text!r}") from None
        if number < least:
            raise ValueError(f"must be {least} or more, not {number}")
        if number > most:
            raise ValueError(f"must be {most} or less, not {number}")
        return number

    return parse


def seconds(text: str) -> float:
    """Parse a non-negative number of seconds."""
    try:
        number = float(text)
    except ValueError:
        raise ValueError(f"must be a number of seconds, not {text!r}") from None
    if not 0 <= number < 1e9:
        raise ValueError(f"must be 0 or more seconds, not {text}")
    return number


def duration(text: str) -> float:
    """Parse seconds, or a duration with units such as 10min."""
    try:
        return seconds(str(duration_s(text, "")) if text.strip()[-1:].isalpha() else text)
    except (UsageError, ValueError):
        raise ValueError(f"must be a duration such as 90, 90s or 10min, not {text!r}") from None


def timeouts(text: str) -> dict[str, float]:
    """Parse a list such as members=30min,vote=300 into seconds by name."""
    found: dict[str, float] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        if not equals or name not in RULES:
            raise ValueError(f"must be NAME=DURATION pairs with names from {', '.join(RULES)}, not {part!r}")
        if name in found:
            raise ValueError(f"lists {name} twice")
        found[name] = duration(value)
        if not 0 < found[name] <= MAX_TIMEOUT_S:
            raise ValueError(f"must be above 0 and at most {MAX_TIMEOUT_S:.0f} seconds, not {part!r}")
    return found


def one_of(*choices: str) -> Parse:
    """Return a parser that accepts only these choices."""

    def parse(text: str) -> str:
        if text not in choices:
            raise ValueError(f"must be {' or '.join(choices)}, not {text!r}")
        return text

    return parse


def size(text: str) -> int:
    """Parse a byte count with an optional unit: KiB, MiB or GiB (or K, M, G)."""
    units = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
    digits = text.strip().lower().removesuffix("b").removesuffix("i").strip()
    unit = digits[-1:] if digits[-1:].isalpha() else ""
    number = digits.removesuffix(unit).strip()
    if unit not in units or not number.isdecimal():
        raise ValueError(f"must be a size such as 4MiB, not {text!r}")
    return int(number) * units[unit]


def partition(text: str) -> str:
    """Parse the name of a Slurm partition."""
    if not text or not all(c.isalnum() or c in "-_." for c in text) or text.startswith("-"):
        raise ValueError(f"must be the name of a partition, not {text!r}")
    return text


def modules(text: str) -> str:
    """Parse comma-separated Python module names."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if not all(part.isidentifier() for part in name.split(".")):
            raise ValueError(f"must be names of Python modules, such as torch,transformers, not {name!r}")
    return ",".join(names)


def signal_name(text: str) -> signal.Signals:
    """Parse the name of a catchable signal, with or without SIG."""
    name = text.upper() if text.upper().startswith("SIG") else f"SIG{text.upper()}"
    if name not in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"):
        raise ValueError(f"must be TERM, INT, HUP, QUIT, USR1 or USR2, not {text!r}")
    return signal.Signals[name]


def signal_names(text: str) -> tuple[signal.Signals, ...]:
    """Parse comma-separated signals that a launcher can forward, with or without SIG."""
    found = []
    for part in text.split(","):
        name = "SIG" + part.strip().upper().removeprefix("SIG")
        if name not in signal.Signals.__members__ or name[3:] in _NOT_FORWARDED:
            raise ValueError(f"must be signals such as SIGTERM,SIGUSR1, not {part!r}")
        found.append(signal.Signals[name])
    return tuple(found)


def record_size(text: str) -> int:
    """Parse the size limit of a state record."""
    value = size(text)
    if not 4096 <= value <= MAX_RECORD_BYTES:
        raise ValueError(f"must be between 4KiB and 8MiB, not {text}")
    return value


def ranks_per_node(text: str) -> int:
    """Parse torchrun's --nproc-per-node: a number, cpu, gpu or auto."""
    if text in ("cpu", "gpu", "auto"):
        from keepstep.config.gpu_count import visible_gpus  # too slow to import for --help

        gpus = 0 if text == "cpu" else visible_gpus()
        if text == "gpu" and not gpus:
            raise ValueError("is gpu, but no NVIDIA GPU is visible on this machine")
        return gpus or len(os.sched_getaffinity(0))
    try:
        return int(integer(1, MAX_RANKS)(text))
    except ValueError as error:
        raise ValueError(f"{error} (or cpu, gpu, auto)" if "whole" in str(error) else str(error)) from None


def streams(text: str) -> str:
    """Parse torchrun's -t and -r: 0 to 3 for all slots, or SLOT:STREAMS pairs such as 0:1,1:3."""
    parts = text.split(",")
    for part in parts:
        slot, colon, value = part.rpartition(":")
        if (
            value not in ("0", "1", "2", "3")
            or (colon and not slot.isdecimal())
            or (not colon and len(parts) > 1)
        ):
            raise ValueError(f"must be 0, 1, 2 or 3, or pairs such as 0:1,1:3, not {text!r}")
    return text


def nodes(text: str) -> int:
    """Parse torchrun's --nnodes. An elastic MIN:MAX range is rejected."""
    least, colon, most = text.partition(":")
    if colon and least.strip() != most.strip() and least.strip().isdecimal() and most.strip().isdecimal():
        raise ValueError(
            f"must be a single number, not {text}: the world size is fixed, and spares replace a lost node"
        )
    return int(integer(1, MAX_RANKS)(least.strip() if colon else text))


def endpoint(text: str) -> Endpoint:
    """Parse HOST:PORT. The port defaults to torchrun's."""
    return parse_endpoint(text)


def labels(text: str) -> dict[str, str]:
    """Parse placement labels such as rack=r1,zone=a."""
    found: dict[str, str] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        plain = all(c.isascii() and (c.isalnum() or c in "-_.") for c in key + value)
        if not equals or not key or not value or not plain or max(len(key), len(value)) > 64:
            raise ValueError(f"must be KEY=VALUE pairs such as rack=r1,zone=a, not {part!r}")
        if found.setdefault(key, value) != value:
            raise ValueError(f"lists {key} twice")
    return found


def node_name(text: str) -> str:
    """Parse a node name. It is used in file names, so the rules for job names apply."""
    return job_name(text)


def yes_or_no(text: str) -> bool:
    """Parse a boolean from the settings file or the environment."""
    words = {
        "1": True,
        "true": True,
        "yes": True,
        "on": True,
        "0": False,
        "false": False,
        "no": False,
        "off": False,
    }
    if text.lower() not in words:
        raise ValueError(f"must be yes or no, not {text!r}")
    return words[text.lower()]


def job_name(text: str) -> str:
    """Parse a job name. It must be short and simple, because it is used in file names under /dev/shm."""
    if not text or len(text) > 64 or not all(c.isascii() and (c.isalnum() or c in "-_.") for c in text):
        raise ValueError(f"must be 1 to 64 letters, digits, - _ or ., not {text!r}")
    if text.startswith("."):
        raise ValueError(f"must not begin with a dot: {text!r}")
    return text


def address(text: str) -> str:
    """Parse an address or host name of this machine."""
    bare = text.strip().removeprefix("[").removesuffix("]")
    if not bare or any(c.isspace() or c in "/,[]" for c in bare):
        raise ValueError(f"must be an address of this machine, not {text!r}")
    return bare


def web_address(text: str) -> str:
    """Parse a webhook URL."""
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or any(c.isspace() for c in text):
        raise ValueError(f"must be an http:// or https:// address, not {text!r}")
    if parts.username is not None or parts.password is not None:
        raise ValueError("must not contain a user name or password: use --webhook-secret-file")
    return text


def sources(text: str) -> tuple[str, ...]:
    """Parse a list of health sources, "auto" (all that are available) or "none"."""
    names = tuple(filter(None, (part.strip() for part in text.split(","))))
    for name in names:
        if name not in (*SOURCES, "auto", "none"):
            raise ValueError(f"must be auto, none, or some of {','.join(SOURCES)}, not {name[:40]!r}")
    if not names or (len(names) > 1 and {"auto", "none"} & set(names)):
        raise ValueError(f"must be auto, none, or some of {','.join(SOURCES)}, not {text!r}")
    return names


def folder(text: str) -> Path:
    """Parse a non-empty path."""
    if not text.strip():
        raise ValueError("must name a directory")
    return Path(text).expanduser()
