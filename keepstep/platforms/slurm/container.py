"""The container in which a submitted job's controller and agents run, through pyxis or Apptainer.

The batch script and each node's task stay on the host, because training images lack Slurm's commands.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from keepstep.errors import UsageError
from keepstep.inputs.messages import quoted

RUNTIMES = ("pyxis", "apptainer")
_MOUNT = re.compile(r"([^:]+)(?::(/[^:]*)(:[^:]+)?)?")
# srun, pyxis and enroot set these for the container's step of one task. Scripts must see the job's own.
_LAYOUT_VARIABLES = (
    *("SLURM_NNODES", "SLURM_JOB_NUM_NODES", "SLURM_NODELIST", "SLURM_NODEID", "SLURM_PROCID"),
    *("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_TASKS_PER_NODE", "SLURM_STEP_ID", "SLURM_STEP_NODELIST"),
    *("SLURM_STEP_NUM_NODES", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE"),
    *("RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
)

# srun answers SIGTERM by killing its task, which may be saving. Without cgroups, Slurm signals all descendants of
# a task, so this shell runs srun as an orphan and only waits for its exit code. srun still ends with its step.
_DETACHED = """trap : TERM INT HUP USR1 USR2
{ code=$(setsid --fork sh -c '"$@" >&3; echo $?' sh "$@"); } 3>&1
exit "${code:-1}"
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class SlurmContainer:
    """An image that has `keepstep` on its PATH, and how to run it.

    Attributes:
        mounts: Each as SOURCE:TARGET[:FLAGS], with absolute paths.
        options: Further options of srun or `apptainer exec`.
    """

    runtime: str
    image: str
    mounts: Sequence[str] = ()
    options: Sequence[str] = ()

    def sharing(self, paths: Iterable[Path]) -> SlurmContainer:
        """Return a container that also has these paths of the host, at the same place. Raises UsageError."""
        mounts = {Path(mount.split(":")[1]): mount for mount in self.mounts}
        for path in sorted(Path(os.path.abspath(path)) for path in paths):
            target = next((parent for parent in (path, *path.parents) if parent in mounts), None)
            if target is not None:
                source, _, *flags = mounts[target].split(":")
                if Path(source) != target:
                    raise UsageError(
                        f"{path} must be the same on the host and in the container, but --container-mounts "
                        f"puts {source} at {target}: use {source / path.relative_to(target)}"
                    )
                if target == path or (not flags and path.resolve() == path):
                    continue
            real = path.resolve()
            place = path if target is None else real  # a link in a mounted directory needs its destination
            if re.search("[,:]", str(place)):
                raise UsageError(f"cannot mount {place} in the container: use a path without ',' and ':'")
            mounts.setdefault(place, f"{place}:{place}")
        return replace(self, mounts=[mounts[target] for target in sorted(mounts)])

    def command(self, directory: str, environ: Mapping[str, str]) -> list[str]:
        """Return the command that runs `keepstep` in `directory`, on the node that `environ` belongs to."""
        mounts = ",".join(self.mounts)
        if self.runtime == "apptainer":
            return [
                *("apptainer", "exec", "--nv", "--no-eval", f"--bind={mounts}", f"--pwd={directory}"),
                *(*self.options, self.image, "keepstep"),
            ]
        return [
            *("sh", "-c", _DETACHED, "sh"),
            *(*srun_command(1, environ), "--overlap", f"--nodelist={environ['SLURMD_NODENAME']}"),
            *(f"--container-image={self.image}", f"--container-mounts={mounts}"),
            *(f"--container-workdir={directory}", *self.options, "/usr/bin/env"),
            *(f"-u{name}" for name in _LAYOUT_VARIABLES if name not in environ),
            *(f"{name}={environ[name]}" for name in _LAYOUT_VARIABLES if name in environ),
            "keepstep",
        ]


def srun_command(nodes: int, environ: Mapping[str, str]) -> list[str]:
    """Return the srun command for a step with one task per node, which has all of the job's resources there."""
    cpus = environ.get("SLURM_CPUS_PER_TASK")
    return [
        *("srun", "--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--export=ALL", "--cpu-bind=none"),
        *(f"--nodes={nodes}", f"--ntasks={nodes}", *([f"--cpus-per-task={cpus}"] if cpus else [])),
    ]


def parse_container(
    image: str | None, runtime: str | None, mounts: Sequence[str], options: Sequence[str]
) -> SlurmContainer | None:
    """Validate the --container options as the user typed them. Raises UsageError."""
    if image is None:
        for flag, value in (("runtime", runtime), ("mounts", mounts), ("option", options)):
            if value:
                raise UsageError(f"--container-{flag} is set but --container-image is missing")
        return None
    if not image.strip() or image.startswith("-"):
        raise UsageError(f"--container-image must be an image's file or name, not {quoted(image)}")
    image = os.path.expanduser(image)
    runtime = runtime or ("apptainer" if image.endswith(".sif") or os.path.isdir(image) else "pyxis")
    if runtime not in RUNTIMES:
        raise UsageError(f"--container-runtime must be {' or '.join(RUNTIMES)}, not {quoted(runtime)}")
    if os.path.exists(image):
        image = os.path.abspath(image)  # pyxis would look for a bare name in a registry
    elif image.endswith((".sif", ".sqsh")) and not (os.path.isabs(image) or "://" in image):
        # An absolute path may exist only on the compute nodes.
        raise UsageError(f"--container-image {image} does not exist")
    for option in options:
        if not re.fullmatch(r"--[a-z][a-z0-9-]*(=.*)?", option):
            raise UsageError(
                f"--container-option takes one long option, as --NAME or --NAME=VALUE, not {quoted(option)}"
            )
    parsed = [_mount(mount) for text in mounts for mount in text.split(",")]
    return SlurmContainer(runtime=runtime, image=image, mounts=parsed, options=options)


def _mount(text: str) -> str:
    if (found := _MOUNT.fullmatch(text.strip())) is None:
        raise UsageError(
            f"--container-mounts takes SOURCE[:/TARGET[:ro]], such as /data:/data:ro, not {quoted(text)}"
        )
    source = os.path.abspath(os.path.expanduser(found[1]))
    return f"{source}:{found[2] or source}{found[3] or ''}"
