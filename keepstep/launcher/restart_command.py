"""Build the command that restarts a dead controller with its original settings.

Under systemd, the command starts the unit. Secrets are never included, so a secret that came from the
environment must be set again.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from keepstep.config.settings import CONFIG_VARIABLE, SETTINGS
from keepstep.config.torchrun_flags import SWITCHES, VALUES


def build_restart_command(
    argv: Sequence[str],
    script: str,
    run_dir: Path,
    environ: Mapping[str, str],
    cgroup: Path = Path("/proc/self/cgroup"),
) -> str:
    """Return a shell command that restarts the same job in the same run directory, from any directory."""
    if (unit := own_unit(environ, cgroup)) is not None:
        return unit
    given = list(argv[1:])
    own = given[: given.index(script)] if script in given else given
    if not any(one.partition("=")[0] in ("--run", "--log-dir", "--log_dir") for one in own):
        given[1:1] = ["--log-dir", str(run_dir.absolute())]
    variables = [f"{name}={shlex.quote(text)}" for name, text in settings_from(environ).items()]
    return " ".join([f"cd {shlex.quote(os.getcwd())} &&", *variables, shlex.join(["keepstep", *given])])


def settings_from(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the settings variables that are set. No setting holds a secret."""
    found = {CONFIG_VARIABLE: environ.get(CONFIG_VARIABLE)}
    for setting in SETTINGS:
        if setting.key != "log_dir":  # passed as a flag
            text, name = setting.from_environment(environ)
            found[name] = text
    found.update((name, environ.get(name)) for name in (f"PET_{key.upper()}" for key in (*SWITCHES, *VALUES)))
    return {name: text for name, text in found.items() if text is not None}


def own_unit(environ: Mapping[str, str], cgroup: Path) -> str | None:
    """Return `systemctl start UNIT` if this is known to be a unit's main process, and otherwise None.

    The variables and cgroup are not enough: a job started from a terminal or by cron can inherit both from a
    unit.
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
