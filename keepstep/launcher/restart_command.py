"""The command that starts a dead controller again, as people are told it: with the settings that this one was given.

Under systemd it is the unit's. Secrets are never written down: who gave one by a variable gives it again.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from keepstep.config.settings import CONFIG_VARIABLE, SETTINGS
from keepstep.config.torchrun_flags import SWITCHES, VALUES


def command_again(
    argv: Sequence[str],
    script: str,
    run_dir: Path,
    environ: Mapping[str, str],
    cgroup: Path = Path("/proc/self/cgroup"),
) -> str:
    """A line for a shell that finds the same run directory, and describes the same job, from anywhere."""
    if (unit := own_unit(environ, cgroup)) is not None:
        return unit
    given = list(argv[1:])
    own = given[: given.index(script)] if script in given else given
    if not any(one.partition("=")[0] in ("--run", "--log-dir", "--log_dir") for one in own):
        given[1:1] = ["--log-dir", str(run_dir.absolute())]
    variables = [f"{name}={shlex.quote(text)}" for name, text in settings_from(environ).items()]
    return " ".join([f"cd {shlex.quote(os.getcwd())} &&", *variables, shlex.join(["keepstep", *given])])


def settings_from(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables that settings are read from, as far as they are set. The table of settings knows no secret."""
    found = {CONFIG_VARIABLE: environ.get(CONFIG_VARIABLE)}
    for setting in SETTINGS:
        if setting.key != "log_dir":  # the command names it
            text, name = setting.from_environment(environ)
            found[name] = text
    found.update((name, environ.get(name)) for name in (f"PET_{key.upper()}" for key in (*SWITCHES, *VALUES)))
    return {name: text for name, text in found.items() if text is not None}


def own_unit(environ: Mapping[str, str], cgroup: Path) -> str | None:
    """`systemctl start UNIT` when this very process is the unit's; None when it is not, or nobody can tell.

    What a unit starts has its variables and its control group too: a job typed into a terminal, or begun by cron.
    """
    if "INVOCATION_ID" not in environ:
        return None
    own = environ.get("SYSTEMD_EXEC_PID")  # systemd 248 and newer
    is_the_units = os.getppid() == 1 if own is None else own == str(os.getpid())
    if not is_the_units:
        return None
    try:
        groups = [line.split(":", 2)[2] for line in cgroup.read_text().splitlines()]
    except (OSError, IndexError):
        return None
    for group in groups:
        parts = group.split("/")
        if parts[-1].endswith(".service"):
            user = ["--user"] if any(part.startswith("user@") for part in parts[:-1]) else []
            return shlex.join(["systemctl", *user, "start", parts[-1]])
    return None
