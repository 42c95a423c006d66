"""Choose the sbatch options of a job and of its replacement nodes, and write batch scripts."""

from __future__ import annotations

import math
import os
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.errors import UsageError
from keepstep.escaping import has_controls
from keepstep.inputs.messages import quoted
from keepstep.inputs.quantities import duration_s
from keepstep.platforms.api import Submission
from keepstep.platforms.slurm.container import SlurmContainer

SAVE_BEFORE_S = 300
MAX_SAVE_BEFORE_S = 65_535  # the limit of sbatch --signal
SIGNAL_JITTER_S = 60  # Slurm may send the signal this much too early

_LAYOUT = "Keepstep runs one task on each node"
_RESERVED = {
    **{name: f"use --{name}" for name in ("nodes", "gpus-per-node", "time", "no-requeue")},
    **dict.fromkeys(("ntasks", "ntasks-per-node", "ntasks-per-gpu", "ntasks-per-socket"), _LAYOUT),
    **dict.fromkeys(("gpus", "gpus-per-task"), "use --gpus-per-node"),
    **dict.fromkeys(("no-kill", "requeue", "open-mode", "parsable", "wrap"), "Keepstep sets it"),
    **dict.fromkeys(("array", "wait", "clusters", "quiet"), "it is not supported"),
    "job-name": "use --name",
    "signal": "use --save-before",
    "test-only": "use --dry-run",
    "chdir": "submit from that directory",
}
# These describe the job as a whole, so a replacement node does not inherit them.
_WHOLE_JOB = (
    *("nodelist", "nodefile", "dependency", "begin", "deadline", "hold", "licenses"),
    *("output", "error", "mail-type", "mail-user", "time-min", "switches", "contiguous"),
    *("segment", "spread-segments", "consolidate-segments"),
)
WHOLE_JOB_VARIABLES = (
    *("SBATCH_REQ_SWITCH", "SBATCH_WAIT4SWITCH"),
    *("SBATCH_SEGMENT_SIZE", "SBATCH_SPREAD_SEGMENTS", "SBATCH_CONSOLIDATE_SEGMENTS"),
)
_PART_OF_NODE = ("cpus-per-task", "cpus-per-gpu", "oversubscribe")
_MEMORY = ("mem", "mem-per-cpu", "mem-per-gpu")
_OPTION = re.compile(r"--[a-z][a-z0-9_-]*(=.*)?")
_GPU_GRES = re.compile(r"(?:gres[:/])?gpu(?::[\w.+-]+)??(?::([0-9]{1,9}))?")
_TIME = re.compile(r"(?:([0-9]{1,6})-)?([0-9]{1,9}(?::[0-9]{1,9}){0,2})")


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchOptions:
    """What the user asks of Slurm, apart from the numbers of nodes and GPUs.

    Attributes:
        time_s: The time limit; None for the partition's default.
        save_before_s: How long before the time limit the job saves and stops.
        sbatch: Further long options, each as --NAME or --NAME=VALUE.
        gpu_type: The type in --gpus-per-node, or "".
        setup: Shell commands that each batch script runs first.
    """

    time_s: int | None = None
    save_before_s: int = SAVE_BEFORE_S
    requeue: bool = True
    sbatch: tuple[str, ...] = ()
    gpu_type: str = ""
    setup: tuple[str, ...] = ()
    container: SlurmContainer | None = None

    @property
    def gres_gpus(self) -> int:
        """The number of GPUs that --gres requests for each node."""
        requests = map(_GPU_GRES.fullmatch, (self.value_of("gres") or "").split(","))
        return sum(int(request[1] or 1) for request in requests if request)

    @property
    def container_options(self) -> list[str]:
        """The names of the further options with which sbatch runs the batch script itself in a container."""
        return [name for name in map(_name, self.sbatch) if name.removeprefix("no-").startswith("container")]

    def gpus_option(self, count: int) -> str:
        return f"--gpus-per-node={self.gpu_type}:{count}" if self.gpu_type else f"--gpus-per-node={count}"

    def value_of(self, name: str) -> str | None:
        """Return the value of one of the further options: "" for a switch, and None if it is absent."""
        return next((one.partition("=")[2] for one in reversed(self.sbatch) if _name(one) == name), None)


def batch_options(
    *, time: str | None, save_before: str | None, requeue: bool, sbatch: Sequence[str]
) -> BatchOptions:
    """Validate the options as the user typed them. Raises UsageError."""
    for option in sbatch:
        _check_option(option)
    time_s = None if time is None else _time_limit_s(time)
    if save_before is None:
        before_s = SAVE_BEFORE_S if time_s is None else min(SAVE_BEFORE_S, time_s // 4)
    else:
        before_s = _seconds(save_before, "--save-before", bare_unit_s=1.0)
        if before_s > MAX_SAVE_BEFORE_S:
            raise UsageError(
                f"--save-before must be at most {MAX_SAVE_BEFORE_S} s, not {quoted(save_before)}"
            )
    if time_s is not None and time_s <= before_s + SIGNAL_JITTER_S:
        raise UsageError(
            f"--time must exceed --save-before ({before_s} s) by more than {SIGNAL_JITTER_S} s, or the job "
            "would stop as soon as it starts"
        )
    return BatchOptions(time_s=time_s, save_before_s=before_s, requeue=requeue, sbatch=tuple(sbatch))


def job_options(submission: Submission, options: BatchOptions) -> list[str]:
    """Return the sbatch options of the job itself."""
    return [
        f"--job-name={submission.name}",
        f"--nodes={submission.nodes + submission.spare_nodes}",
        *_node_options(submission, options),
        *options.sbatch,
        "--no-kill",
        "--requeue" if options.requeue else "--no-requeue",
        f"--signal=B:USR1@{options.save_before_s}",
        "--open-mode=append",
    ]


def replacement_options(
    submission: Submission, options: BatchOptions, *, name: str, avoid: Sequence[str], log_dir: str
) -> list[str]:
    """Return the sbatch options of a job that adds one node of the same kind, other than those to `avoid`."""
    excluded = ",".join(filter(None, [options.value_of("exclude"), *avoid]))
    # A backslash anywhere in the name would turn off the expansion of %j.
    output = f"{log_dir}/spare.out" if "\\" in log_dir else f"{log_dir.replace('%', '%%')}/spare-%j.out"
    return [
        f"--job-name={name}",
        "--nodes=1",
        *_node_options(submission, options),
        *filter(None, map(_for_one_node, options.sbatch)),
        *([f"--exclude={excluded}"] if excluded else []),
        "--no-requeue",
        "--output=" + output.replace("\\", "\\\\"),
        "--open-mode=append",
    ]


def batch_script(
    options: Sequence[str], directory: str, setup: Sequence[str], lines: Sequence[Sequence[str]]
) -> str:
    """Return a script that runs `setup` and then one command in `directory`, its words grouped into `lines`."""
    enter = f"cd {_shell_word(directory)} || exit"
    command = " \\\n    ".join(" ".join(map(_shell_word, line)) for line in lines if line)
    return "\n".join(
        [
            "#!/bin/bash",
            *(f"#SBATCH {_directive(option)}" for option in options),
            enter,
            *(f"eval {_shell_word(line)} || exit" for line in setup),
            *([enter] if setup else []),
            f"exec {command}\n",
        ]
    )


def _for_one_node(option: str) -> str | None:
    """Return the form in which a replacement inherits an option, if it does. sbatch accepts abbreviated names."""
    name = _name(option)
    if name == "exclude" or any(whole.startswith(name) for whole in _WHOLE_JOB):
        return None
    if "constraint".startswith(name):
        # "[a*2&b*4]" asks for numbers of nodes with each feature. One node may have either.
        alternatives = re.sub(r"\*[0-9]+&(?=[^\[]*\])", "|", option)
        return re.sub(r"\*[0-9]+", "", alternatives)
    return option


def _node_options(submission: Submission, options: BatchOptions) -> list[str]:
    given = {_name(option) for option in options.sbatch}
    whole_node = given.isdisjoint(_PART_OF_NODE)
    gpus = 0 if options.gres_gpus else submission.gpus_per_node
    return [
        "--ntasks-per-node=1",
        *([options.gpus_option(gpus)] if gpus else []),
        *(["--exclusive"] if whole_node and "exclusive" not in given else []),
        *(["--mem=0"] if whole_node and given.isdisjoint(_MEMORY) else []),
        *([] if options.time_s is None else [f"--time={format_time_limit(options.time_s)}"]),
    ]


def format_time_limit(seconds: int) -> str:
    """Format a time limit as HOURS:MINUTES:SECONDS."""
    return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}"


def _name(option: str) -> str:
    return option.removeprefix("--").partition("=")[0]


def _check_option(option: str) -> None:
    if has_controls(option) or not _OPTION.fullmatch(option):
        raise UsageError(
            f"--sbatch takes one long option on one line, such as --sbatch=--mem=64G, not {quoted(option)}"
        )
    name = _name(option)
    for reserved in sorted(_RESERVED, key=len):
        if reserved.startswith(name):  # sbatch accepts abbreviations
            raise UsageError(f"--sbatch cannot set --{reserved}: {_RESERVED[reserved]}")


def _time_limit_s(text: str) -> int:
    """Parse one of sbatch's formats, or a duration with units. Slurm rounds up to whole minutes."""
    if (found := _TIME.fullmatch(text)) is None:
        seconds = _seconds(text, "--time", bare_unit_s=60.0)
    else:
        days, parts = found[1], [int(part) for part in found[2].split(":")]
        units_s = (3600, 60, 1) if days is not None or len(parts) == 3 else (60, 1)
        seconds = 86_400 * int(days or 0) + sum(
            part * unit for part, unit in zip(parts, units_s, strict=False)
        )
    return 60 * math.ceil(seconds / 60)


def _seconds(text: str, flag: str, *, bare_unit_s: float) -> int:
    try:
        seconds = math.ceil(duration_s(text, "", bare_unit_s=bare_unit_s))
    except ValueError as error:
        raise UsageError(f"{flag} {error}") from None
    if seconds <= 0:
        raise UsageError(f"{flag} must be above 0, not {quoted(text)}")
    return seconds


def _directive(option: str) -> str:
    """Quote an option for a #SBATCH line, which has its own rules."""
    name, equals, value = option.partition("=")
    if re.fullmatch(r"[\w@%+=:,./\[\]-]*", value):
        return option
    return name + equals + '"' + re.sub(r'(["\\])', r"\\\1", value) + '"'


def _shell_word(word: str) -> str:
    """Quote a word for bash in printable characters, so that the script is the same when it is displayed."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = (
        chr(byte) if chr(byte).isascii() and chr(byte).isalnum() else f"\\x{byte:02x}"
        for byte in os.fsencode(word)
    )
    return f"$'{''.join(escaped)}'"
