"""Find environment variables that look like Keepstep's but have no effect."""

from __future__ import annotations

import re
from collections.abc import Mapping

from keepstep.inputs.messages import closest, quoted, shortened
from keepstep.inputs.quantities import QuantityError, size_bytes

PREFIX = "KEEPSTEP_"
VERBOSE_VARIABLE = f"{PREFIX}VERBOSE"
# All names below lack the prefix.
BESIDES_SETTINGS = (
    *("CONFIG", "JOB_TOKEN", "WEBHOOK_SECRET", "DISABLE", "EXTENSION", "FINGERPRINT"),
    *("SANDBOX", "SANDBOX_DIR", "LOG_BYTES", "SHARD_LOG_BYTES", "CHECKPOINT_SECRET", "RESUME_DESPITE"),
    "VERBOSE",
)
# Set by Keepstep for its child processes, or by its tools for the jobs that they start.
INTERNAL = (
    *("BASELINE_DIR", "CHANGE_STEP", "FINGERPRINT_CALLS"),
    *("BOOTSTRAP", "DRY_RUN", "FAULTS", "FAULT_SEED", "FILL", "FIXED_RANK", "LOCAL_RANK_IS_VIRTUAL"),
    *("NCCL_ERROR_HANDLING_DEFAULT", "PAGE", "RESUME", "SOCKET", "STACKS", "WORKER"),
    *("IDENTITY_PIPE", "LAUNCHER_VARIABLES", "NUM_GPUS_GIVEN", "RECORD_INPUTS", "SELF_TEST", "WRAPPER"),
    *("IN_SELF_TEST", "MLFLOW_RUNS", "NODE_STRIDES", "SCHEDULER_VARIABLES", "UNPROTECTED"),
    *("LAUNCHER_FORBIDS_RESTARTS", "SCRIPT_SAVES", "SHARED_GPUS"),
)
# Set for workers too. Outside a worker, the user has mistaken them for settings.
WORKER_ONLY = {
    "JOB": "use --job",
    "NODE": "use --node",
    "RUN_DIR": "use KEEPSTEP_LOG_DIR to start a job, or --run to select one",
    "SLOT": "did you mean KEEPSTEP_SLOTS?",
    "TOKEN": "did you mean KEEPSTEP_JOB_TOKEN?",
}
# The test suite's variables, and those that Kubernetes sets for a Service whose name begins with "keepstep".
_FOREIGN = re.compile(r"(TEST|SOAK)_.*|FUZZ|(.*_)?(SERVICE_(HOST|PORT.*)|PORT_\d+_(TCP|UDP|SCTP).*)")
_OFF = ("", "0", "no", "false", "off")
_SIMILAR_NAME = re.compile(r"KE+P+S?[_-]?S?TE+P+S?[_-]*(.+)", re.IGNORECASE)


def is_verbose(environ: Mapping[str, str]) -> bool:
    """Return whether the user has asked for the details of Keepstep's decisions."""
    return environ.get(VERBOSE_VARIABLE, "").lower() not in _OFF


def variable_warnings(environ: Mapping[str, str]) -> list[str]:
    """Return a warning for each variable that is probably a mistake. Values may be secret and are omitted."""
    in_worker = f"{PREFIX}PAGE" in environ or f"{PREFIX}SOCKET" in environ
    warnings = [
        f"the environment variable {shortened(name)} is ignored: {fix}"
        for name in sorted(environ)
        if (fix := _fix(name, environ[name], in_worker))
    ]
    disable = environ.get(f"{PREFIX}DISABLE", "")
    if disable.lower() not in (*_OFF, "1"):
        warnings.append(f"{PREFIX}DISABLE={quoted(disable)} is ignored: only 1 turns Keepstep off")
    extension = environ.get(f"{PREFIX}EXTENSION", "")
    if extension not in ("", "auto", "off"):
        warnings.append(f"{PREFIX}EXTENSION={quoted(extension)} is ignored: use auto or off")
    for name in (f"{PREFIX}LOG_BYTES", f"{PREFIX}SHARD_LOG_BYTES"):
        try:
            size_bytes(environ.get(name) or "0", name)
        except QuantityError as error:
            warnings.append(f"{error}; it is ignored")
    return warnings


def _fix(name: str, value: str, in_worker: bool) -> str | None:
    """Return what to do about a variable, or None if it is valid or belongs to another program."""
    similar = _SIMILAR_NAME.fullmatch(name)
    if similar is None:
        return None
    from keepstep.config.settings import SETTINGS  # too slow to import for every command

    documented = (*(setting.variable.removeprefix(PREFIX) for setting in SETTINGS), *BESIDES_SETTINGS)
    ours = name.startswith(PREFIX)
    rest = name.removeprefix(PREFIX) if ours else similar[1]
    if ours and (rest in documented or rest in INTERNAL or _FOREIGN.fullmatch(rest)):
        return None
    if ours and rest in WORKER_ONLY:
        return None if in_worker else WORKER_ONLY[rest]
    if rest.endswith("PORT") and value.startswith(("tcp://", "udp://")):  # Kubernetes again
        return None
    if meant := closest(rest, documented):
        return f"did you mean {PREFIX}{meant}?"
    return "Keepstep has no such setting" if ours else None
