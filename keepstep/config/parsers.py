"""Parsers for setting values. Each takes text and raises ValueError with what it expected.

Numbers are parsed by `keepstep.inputs.quantities`, without a name: the caller knows where the text came from.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlsplit

from keepstep.config.addresses import Endpoint, parse_endpoint
from keepstep.config.interfaces import is_subnet
from keepstep.core.timeouts import MAX_TIMEOUT_S, RULES
from keepstep.inputs import quantities
from keepstep.inputs.messages import quoted
from keepstep.ledger.urls import why_not_a_path, without_url_form
from keepstep.monitor.network.messages import FLOWS_PER_PAIR
from keepstep.wire.memory.shared_memory import MAX_RECORD_BYTES

MAX_RANKS = 4096
MAX_DURATION_S = 1e9
MIN_NET_WINDOW_S, MAX_NET_WINDOW_S = 0.5, 60.0
_NOT_FORWARDED = ("KILL", "STOP", "CHLD", "CLD", "PIPE", "SEGV", "BUS", "FPE", "ILL")

# Health sources (keepstep.monitor), in the order of docs/reference/signals.md.
SOURCES = ("host", "kernel", "nvml", "report", "prometheus", "infiniband", "slurm", "kubernetes")

Parse = Callable[[str], Any]


def integer(least: int, most: int = 1_000_000) -> Parse:
    """Return a parser for an integer between `least` and `most`."""
    return lambda text: quantities.count(text, "", least=least, most=most)


def duration(text: str) -> float:
    """Parse a duration into seconds. A number without a unit is in seconds."""
    value_s = quantities.duration_s(text, "", bare_unit_s=1.0)
    if value_s >= MAX_DURATION_S:
        raise ValueError(f"must be less than {MAX_DURATION_S:,.0f} seconds, not {quoted(text)}")
    return value_s


def positive_duration(text: str) -> float:
    """Parse a duration above 0 into seconds."""
    if (value_s := duration(text)) <= 0:
        raise ValueError(f"must be above 0, not {quoted(text)}")
    return value_s


@dataclass(frozen=True, slots=True)
class Interval:
    """An interval in seconds or in steps. If both are 0, it is chosen automatically."""

    seconds: float = 0.0
    steps: int = 0

    def __str__(self) -> str:
        return f"{self.steps}steps" if self.steps else f"{self.seconds:f}s" if self.seconds else "auto"


def checkpoint_interval(text: str) -> Interval:
    """Parse a duration, a step count such as 500steps, or auto."""
    word = text.strip().lower()
    try:
        if word == "auto":
            return Interval()
        if word.endswith(("step", "steps")):
            return Interval(steps=integer(1, 10**12)(word.rpartition("step")[0]))
        if not word.isdecimal():  # a bare number could mean steps or seconds
            return Interval(seconds=positive_duration(text))
    except ValueError:
        pass
    raise ValueError(
        f"must be a duration such as 30min, a step count such as 500steps, or auto, not {quoted(text)}"
    )


def net_window(text: str) -> float:
    """Parse the length of the fleet monitor's window into seconds."""
    value_s = duration(text)
    if not MIN_NET_WINDOW_S <= value_s <= MAX_NET_WINDOW_S:
        raise ValueError(
            f"must be between {MIN_NET_WINDOW_S:g}s and {MAX_NET_WINDOW_S:g}s, not {quoted(text)}"
        )
    return value_s


def net_port(text: str) -> int:
    """Parse the first of a prober's consecutive UDP ports."""
    return int(integer(0, 65_536 - FLOWS_PER_PAIR)(text))


def timeouts(text: str) -> dict[str, float]:
    """Parse a list such as members=30min,vote=300 into seconds by name."""
    found: dict[str, float] = {}
    # A comma that is followed by a digit is part of a duration, as in 1,800s.
    for part in filter(None, (part.strip() for part in re.split(r",(?! ?\d)", text))):
        name, equals, value = (piece.strip() for piece in part.partition("="))
        if not equals or name not in RULES:
            raise ValueError(
                f"must be NAME=DURATION pairs with names from {', '.join(RULES)}, not {quoted(part)}"
            )
        if name in found:
            raise ValueError(f"lists {name} twice")
        found[name] = duration(value)
        if not 0 < found[name] <= MAX_TIMEOUT_S:
            raise ValueError(f"must be above 0 and at most {MAX_TIMEOUT_S:.0f} seconds, not {quoted(part)}")
    return found


def one_of(*choices: str) -> Parse:
    """Return a parser that accepts only these choices."""

    def parse(text: str) -> str:
        if text.strip() not in choices:
            raise ValueError(f"must be {' or '.join(choices)}, not {quoted(text)}")
        return text.strip()

    return parse


def size(text: str) -> int:
    """Parse a byte count with an optional unit."""
    return quantities.size_bytes(text, "")


def partition(text: str) -> str:
    """Parse the name of a Slurm partition."""
    if not text or not all(c.isalnum() or c in "-_." for c in text) or text.startswith("-"):
        raise ValueError(f"must be the name of a partition, not {quoted(text)}")
    return text


def modules(text: str) -> str:
    """Parse comma-separated Python module names."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    for name in names:
        if not all(part.isidentifier() for part in name.split(".")):
            raise ValueError(
                f"must be names of Python modules, such as torch,transformers, not {quoted(name)}"
            )
    return ",".join(names)


def signal_name(text: str) -> signal.Signals:
    """Parse the name of a catchable signal, with or without SIG."""
    name = text.upper() if text.upper().startswith("SIG") else f"SIG{text.upper()}"
    if name not in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"):
        raise ValueError(f"must be TERM, INT, HUP, QUIT, USR1 or USR2, not {quoted(text)}")
    return signal.Signals[name]


def signal_names(text: str) -> tuple[signal.Signals, ...]:
    """Parse comma-separated signals that a launcher can forward, with or without SIG."""
    found = []
    for part in text.split(","):
        name = "SIG" + part.strip().upper().removeprefix("SIG")
        if name not in signal.Signals.__members__ or name[3:] in _NOT_FORWARDED:
            raise ValueError(f"must be signals such as SIGTERM,SIGUSR1, not {quoted(part)}")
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
        from keepstep.config.gpu_count import ranks_for  # too slow to import for --help

        return ranks_for(text)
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
            raise ValueError(f"must be 0, 1, 2 or 3, or pairs such as 0:1,1:3, not {quoted(text)}")
    return text


@dataclass(frozen=True, slots=True)
class NodeRange:
    """The value of --nnodes. The two numbers are equal for a job of fixed size."""

    least: int
    most: int

    def __str__(self) -> str:
        return str(self.most) if self.least == self.most else f"{self.least}:{self.most}"


def nodes(text: str) -> NodeRange:
    """Parse torchrun's --nnodes: N or MIN:MAX."""
    parts = text.split(":")
    if len(parts) > 2 or (len(parts) == 2 and not all(map(str.strip, parts))):
        raise ValueError(f"must be N or MIN:MAX, not {quoted(text)}")
    least, most = (int(integer(1, MAX_RANKS)(part)) for part in (parts[0], parts[-1]))
    if least > most:
        raise ValueError(f"must be MIN:MAX with the smaller number first, not {quoted(text)}")
    return NodeRange(least, most)


def endpoint(text: str) -> Endpoint:
    """Parse HOST:PORT. The port defaults to torchrun's."""
    return parse_endpoint(text)


def dashboard(text: str) -> Endpoint | Literal["off"]:
    """Parse HOST:PORT, a port on loopback, a host with any free port, or "off"."""
    text = text.strip()
    if text.lower() in ("off", "no", "false"):
        return "off"
    if text.lower() in ("on", "yes", "true"):
        text = "0"
    try:
        return parse_endpoint(f"127.0.0.1:{text}" if text.isdecimal() else text, default_port=0)
    except ValueError:
        raise ValueError(f"must be PORT, HOST:PORT or off, not {quoted(text)}") from None


def labels(text: str) -> dict[str, str]:
    """Parse placement labels such as rack=r1,zone=a."""
    found: dict[str, str] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        key, equals, value = (piece.strip() for piece in part.partition("="))
        plain = all(c.isascii() and (c.isalnum() or c in "-_.") for c in key + value)
        if not equals or not key or not value or not plain or max(len(key), len(value)) > 64:
            raise ValueError(f"must be KEY=VALUE pairs such as rack=r1,zone=a, not {quoted(part)}")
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
    if text.strip().lower() not in words:
        raise ValueError(f"must be yes or no, not {quoted(text)}")
    return words[text.strip().lower()]


def job_name(text: str) -> str:
    """Parse a job name. It must be short and simple, because it is used in file names under /dev/shm."""
    if not text or len(text) > 64 or not all(c.isascii() and (c.isalnum() or c in "-_.") for c in text):
        raise ValueError(f"must be 1 to 64 letters, digits, - _ or ., not {quoted(text)}")
    if text.startswith("."):
        raise ValueError(f"must not begin with a dot: {quoted(text)}")
    return text


def address(text: str) -> str:
    """Parse an address, interface, subnet or host name of this machine."""
    bare = text.strip().removeprefix("[").removesuffix("]")
    if not is_subnet(bare) and (not bare or any(c.isspace() or c in "/,[]" for c in bare)):
        raise ValueError(f"must be an address of this machine, an interface or a subnet, not {quoted(text)}")
    return bare


def addresses(text: str) -> str:
    """Parse a comma-separated list of what `address` accepts."""
    return ",".join(map(address, text.split(",")))


def web_address(text: str) -> str:
    """Parse a webhook URL."""
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or any(c.isspace() for c in text):
        raise ValueError(f"must be an http:// or https:// address, not {quoted(text)}")
    if parts.username is not None or parts.password is not None:
        raise ValueError("must not contain a user name or password: use --webhook-secret-file")
    return text


def sources(text: str) -> tuple[str, ...]:
    """Parse a list of health sources, "auto" (all that are available) or "none"."""
    names = tuple(filter(None, (part.strip() for part in text.split(","))))
    for name in names:
        if name not in (*SOURCES, "auto", "none"):
            raise ValueError(f"must be auto, none, or some of {','.join(SOURCES)}, not {quoted(name)}")
    if not names or (len(names) > 1 and {"auto", "none"} & set(names)):
        raise ValueError(f"must be auto, none, or some of {','.join(SOURCES)}, not {quoted(text)}")
    return names


def folder(text: str) -> Path:
    """Parse a non-empty path that is not a URL."""
    if not text.strip():
        raise ValueError("must name a directory")
    if reason := why_not_a_path(text):
        raise ValueError(reason)
    try:
        return without_url_form(Path(text).expanduser())
    except RuntimeError:
        raise ValueError(f"begins with the home directory of an unknown user: {quoted(text)}") from None
