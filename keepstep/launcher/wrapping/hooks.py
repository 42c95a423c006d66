"""Hooks on the calls with which launchers start ranks. Each starts `keepstep run` instead, or says why it cannot.

They are installed in every Python process of a wrapped command, and never in a worker.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import inspect
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path, PosixPath
from types import FunctionType, SimpleNamespace
from typing import Any

from keepstep.core.launch import MLFLOW_RUNS_VARIABLE, NO_RESTARTS_VARIABLE
from keepstep.escaping import for_terminal
from keepstep.exit_codes import EXIT_USAGE
from keepstep.launcher.wrapping.context import (
    CONTEXT_VARIABLE,
    DIRECT_COMMAND,
    WrapperContext,
    shell_exit_code,
    start_child,
)
from keepstep.patching.imports import when_imported
from keepstep.patching.patches import Patches

RANK_ENTRY = "keepstep.worker.session.rank_entry"
MAX_SPAWN_ARGUMENT_BYTES = 64 << 10
_LOCAL_RANK = "${local_rank}"  # torchrun's placeholder in a script's arguments
_COUNTS_GPUS = "KEEPSTEP_NUM_GPUS_GIVEN"  # from the first of DeepSpeed's two launcher processes to the second
_GENERATED_RUN_ID = re.compile(r"none|[0-9a-f-]{36}")
_MAX_RESTARTS_FLAG = re.compile(r"--max[-_]restarts?(=|$)")
_TORCHRUN_DEFAULTS = {
    "max_restarts": 0,
    "role": "default",
    "signals_to_handle": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
    "shutdown_timeout": 30,
    "virtual_local_rank": False,
}

_mlflow_runs: list[str] = []


class _UnsupportedLaunchError(Exception):
    """The launcher must start its ranks itself. The arguments are the reason and, optionally, the fix."""


def install() -> None:
    """Hook each function once its module is imported."""
    if CONTEXT_VARIABLE in os.environ:
        for module, (name, handler) in _TORCH_HOOKS.items():
            when_imported(module, functools.partial(_hook, name=name, handler=handler))
        _hook(subprocess.Popen, "__init__", _on_popen)
        when_imported("mlflow.tracking._tracking_service.client", _note_mlflow_runs)


def _note_mlflow_runs(module: Any) -> None:
    """Lightning's first process ends after its setup, so the rank that takes its place must continue its runs."""

    def create_run(original: Any, *args: Any, **kwargs: Any) -> Any:
        run = original(*args, **kwargs)
        with contextlib.suppress(AttributeError):
            _mlflow_runs.append(run.info.run_id)
        return run

    with contextlib.suppress(AttributeError):  # the ranks report a release that Keepstep cannot adapt
        Patches().method(module.TrackingServiceClient, "create_run", create_run)


def _hook(owner: object, name: str, handler: Callable[..., Any]) -> None:
    """Call `handler` with the function's arguments by name. The function runs if that returns NotImplemented."""
    original = getattr(owner, name, None)
    # The ranks then start without Keepstep, which the hook on `init_process_group` reports.
    if original is None:
        return

    @functools.wraps(original)
    def hooked(*args: Any, **kwargs: Any) -> Any:
        if CONTEXT_VARIABLE in os.environ:
            call = inspect.signature(original).bind(*args, **kwargs)
            call.apply_defaults()
            try:
                if (result := handler(**call.arguments)) is not NotImplemented:
                    return result
            except _UnsupportedLaunchError as error:
                _report_unprotected(*error.args)
        return original(*args, **kwargs)

    Patches().assign(owner, name, hooked)


def _report_unprotected(reason: str, fix: str = f"Use: {DIRECT_COMMAND}") -> None:
    context = WrapperContext.from_environment()
    with contextlib.suppress(FileExistsError):  # every rank gets here
        with contextlib.suppress(FileNotFoundError, PermissionError):
            context.notice_file.touch(exist_ok=False)
        outcome = "cannot protect this job" if context.strict else "this job runs unprotected"
        sys.stderr.write(for_terminal(f"keepstep: {outcome}: {reason}. {fix}") + "\n")
    if context.strict:
        raise SystemExit(EXIT_USAGE)


def _on_launch_agent(config: Any, entrypoint: Any, args: list[Any], **_: Any) -> dict[int, None]:
    """Replace torchrun's agent, which accelerate, trl, fabric and others use too."""
    is_elastic = config.min_nodes != config.max_nodes
    if is_elastic and config.rdzv_endpoint.rpartition(":")[2] in ("", "0"):
        raise _UnsupportedLaunchError(
            "it has a range of nodes, but no port for them to join", "Use --nnodes 1"
        )
    if getattr(entrypoint, "__name__", "") == "run_script_path":  # --run-path
        entrypoint = sys.executable
    if not isinstance(entrypoint, str):
        raise _UnsupportedLaunchError("elastic_launch() runs a function instead of a script")
    logs, static = config.logs_specs, config.rdzv_backend == "static"
    flags = {
        key: value
        for key, default in _TORCHRUN_DEFAULTS.items()
        if (value := getattr(config, key, default)) != default
    }
    flags |= {
        "nnodes": f"{config.min_nodes}:{config.max_nodes}" if is_elastic else config.max_nodes,
        "nproc_per_node": config.nproc_per_node,
        "rdzv_id": None if _GENERATED_RUN_ID.fullmatch(config.run_id) else config.run_id,
        "tee": _streams(logs._tee),
        "redirects": _streams(logs._redirects),
        "local_ranks_filter": ",".join(map(str, logs._local_ranks_filter or ())),
        "numa_binding": config.numa_options and config.numa_options.affinity_mode.value,
    }
    if config.max_nodes > 1:
        if not static and config.rdzv_backend != "c10d":
            raise _UnsupportedLaunchError(
                f"its nodes meet through {config.rdzv_backend}", "Use --rdzv-backend c10d"
            )
        flags |= {"rdzv_endpoint": config.rdzv_endpoint, "local_addr": config.local_addr}
        flags["node_rank"] = config.rdzv_configs["rank"] if static else None
    elif static:
        flags["master_port"] = config.rdzv_endpoint.rpartition(":")[2]
    # The launcher's default is 0 too, so only its command line tells whether the user has ruled restarts out.
    forbids_restarts = not config.max_restarts and any(map(_MAX_RESTARTS_FLAG.match, sys.argv))
    variables = {NO_RESTARTS_VARIABLE: "1"} if forbids_restarts else {}
    _run_job(_job_command(flags, [entrypoint, *map(str, args)]), **variables)
    return dict.fromkeys(range(config.nproc_per_node))


def _streams(value: Any) -> str:
    if isinstance(value, dict):
        return ",".join(f"{slot}:{int(mask)}" for slot, mask in value.items())
    return str(int(value) or "")


def _on_popen(args: Any = (), env: dict[str, str] | None = None, cwd: Any = None, **_: Any) -> Any:
    """Replace DeepSpeed's or Lightning's launcher, which is starting its first rank.

    Other callers are left alone, because their first command does not tell what the other ranks would run.
    """
    caller, context = sys._getframe(2), WrapperContext.from_environment()
    module, worker = getattr(caller.f_globals.get("__spec__"), "name", ""), args
    if (
        env
        and module == "deepspeed.launcher.runner"
        and getattr(caller.f_locals.get("args"), "num_gpus", 0) > 0
    ):
        env[_COUNTS_GPUS] = "1"
    if env is None or "LOCAL_RANK" not in env:
        return NotImplemented
    if module == "deepspeed.launcher.launch":
        if caller.f_locals["args"].bind_cores_to_rank:
            raise _UnsupportedLaunchError(
                "--bind_cores_to_rank is set", "Use keepstep run --numa-binding instead"
            )
        if len(set(map(len, caller.f_locals["world_info"].values()))) > 1:
            raise _UnsupportedLaunchError("its nodes have different numbers of ranks", "Use --num_gpus")
        per_node, node_rank = int(env["LOCAL_SIZE"]), env["CROSS_RANK"]
        # --num_gpus N hides the GPUs after the first N, which spares need. --include is left as it is.
        if context.has_spares and env.get(_COUNTS_GPUS):
            env = {name: value for name, value in env.items() if name != "CUDA_VISIBLE_DEVICES"}
        own = f"--local_rank={env['LOCAL_RANK']}"
        worker = [f"--local_rank={_LOCAL_RANK}" if word == own else word for word in args]
    elif "lightning" in module and module.endswith(".launchers.subprocess_script"):
        per_node, node_rank = caller.f_locals["self"].num_processes, env["NODE_RANK"]
        if _mlflow_runs:
            env = env | {MLFLOW_RUNS_VARIABLE: " ".join(_mlflow_runs)}
    else:
        return NotImplemented
    nnodes = int(env["WORLD_SIZE"]) // per_node
    flags = {"nnodes": nnodes, "nproc_per_node": per_node, "master_port": env["MASTER_PORT"]}
    if nnodes > 1:
        flags |= {"master_addr": env["MASTER_ADDR"], "node_rank": node_rank}
    several_nodes = nnodes > 1 or context.flags.get("nnodes", "1") != "1"
    command = _job_command(flags, worker, needs_rank=several_nodes and "CROSS_RANK" in env)
    _flush()
    os.chdir(cwd or ".")
    # DeepSpeed has nothing left to do, and Lightning would continue as rank 0.
    os.execve(command[0], command, env)


def _on_start_processes(fn: Any, args: Any, nprocs: int, join: bool, start_method: str, **_: Any) -> None:
    """Replace `mp.spawn`. The parent waits for the job, and then continues."""
    name = getattr(fn, "__name__", "")
    main, module = sys.modules["__main__"], sys.modules.get(getattr(fn, "__module__", ""))
    if not join or start_method != "spawn":
        raise _UnsupportedLaunchError("its ranks are forked, or spawned with join=False")
    if type(fn) is not FunctionType or getattr(module, name, None) is not fn or "__file__" not in vars(main):
        raise _UnsupportedLaunchError("mp.spawn() does not run a top-level function of a file")
    is_local = os.environ.get("MASTER_ADDR", "localhost") in ("localhost", "127.0.0.1", "::1")
    if not is_local or os.environ.get("WORLD_SIZE", str(nprocs)) != str(nprocs):
        raise _UnsupportedLaunchError(
            "MASTER_ADDR or WORLD_SIZE suggests that mp.spawn() runs on several nodes"
        )
    if WrapperContext.from_environment().flags.get("nnodes", "1") != "1":
        raise _UnsupportedLaunchError("mp.spawn() is supported on one node only")
    try:
        _check_plain(tuple(args))
    except RecursionError:
        raise _UnsupportedLaunchError("an argument of mp.spawn() contains itself") from None
    if len(values := ascii(tuple(args))) > MAX_SPAWN_ARGUMENT_BYTES:
        raise _UnsupportedLaunchError(f"the arguments of mp.spawn() exceed {MAX_SPAWN_ARGUMENT_BYTES} bytes")
    target = ["-m", main.__spec__.name] if main.__spec__ else [str(main.__file__)]
    worker = [
        sys.executable,
        "-m",
        RANK_ENTRY,
        f"--call={fn.__module__}:{name}:{values}",
        *target,
        *sys.argv[1:],
    ]
    flags = {"nnodes": 1, "nproc_per_node": nprocs, "master_port": os.environ.get("MASTER_PORT")}
    # A spawned process inherits sys.path.
    _run_job(_job_command(flags, worker), SPAWN_PARENT_PATH=os.pathsep.join(map(str, sys.path)))


def _check_plain(value: Any) -> None:
    """Accept only values that their repr() describes. A replacement could not share a tensor or a queue."""
    kind = type(value)
    if kind in (argparse.Namespace, SimpleNamespace):
        _check_plain(vars(value))
    elif kind in (tuple, list, dict):
        for item in value.items() if kind is dict else value:
            _check_plain(item)
    elif kind not in (type(None), bool, int, float, str, bytes, PosixPath):
        torch = sys.modules["torch"]
        if kind not in (torch.device, torch.dtype):
            raise _UnsupportedLaunchError(
                f"mp.spawn() passes a {kind.__name__} to its ranks",
                f"Create it in each rank, or use: {DIRECT_COMMAND}",
            )


def _on_init_process_group(**_: Any) -> None:
    """Report a rank that none of the other hooks has seen starting."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    script = f"-m {spec.name.removesuffix('.__main__')}" if spec else shlex.quote(sys.argv[0])
    raise _UnsupportedLaunchError(
        "it was not started by a launcher that Keepstep supports",
        f"Use: {DIRECT_COMMAND.replace('SCRIPT', script)}",
    )


_TORCH_HOOKS: dict[str, tuple[str, Callable[..., Any]]] = {
    "torch.distributed.launcher.api": ("launch_agent", _on_launch_agent),
    "torch.multiprocessing.spawn": ("start_processes", _on_start_processes),
    "torch.distributed.distributed_c10d": ("init_process_group", _on_init_process_group),
}


def _job_command(flags: Mapping[str, Any], worker: Sequence[str], *, needs_rank: bool = False) -> list[str]:
    """Return the `keepstep run` command whose workers run `worker`. Empty flags are omitted."""
    options = [
        f"--{key}" if value is True else f"--{key}={value}"
        for key, value in flags.items()
        if value not in (None, "")
    ]
    words = list(worker[2:] if list(worker[1:2]) == ["-u"] else worker[1:])
    has_placeholder = any(_LOCAL_RANK in word for word in words)
    if worker[0] != sys.executable or not words or (words[0].startswith("-") and words[0] != "-m"):
        if has_placeholder:
            raise _UnsupportedLaunchError(f"{Path(worker[0]).name} gets its local rank as an argument")
        words = ["--no-python", "--", *worker]
    elif needs_rank or has_placeholder:
        words = ["-m", "--", RANK_ENTRY, *words]
    else:
        words.insert(int(words[0] == "-m"), "--")
    return [sys.executable, "-P", "-m", "keepstep", "run", *options, *words]


def _run_job(command: Sequence[str], **variables: str) -> None:
    """Run the job and forward signals to it. Raises SystemExit with its exit code if it fails."""
    _flush()
    job = start_child(command, env=os.environ | variables)
    with contextlib.ExitStack() as handlers:
        if threading.current_thread() is threading.main_thread():
            for number in WrapperContext.from_environment().signals:
                previous = signal.signal(number, lambda received, _: job.send_signal(received))
                handlers.callback(signal.signal, number, previous or signal.SIG_DFL)
        if status := job.wait():
            raise SystemExit(shell_exit_code(status))


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
