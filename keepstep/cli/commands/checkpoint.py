"""The `keepstep checkpoint` commands."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from keepstep.cli.declaration import Argument, CliGroup, CommandExit, Option, command
from keepstep.cli.output import echo, echo_json, warn
from keepstep.core.text import counted, size
from keepstep.errors import KeepstepError, UsageError, in_short
from keepstep.exit_codes import EXIT_FAILED
from keepstep.system.paths import exists

if TYPE_CHECKING:
    from keepstep.ledger.checkpoints import ListedCheckpoint

_IN_PROGRESS = "a running job is writing or deleting it"

_Source = Annotated[
    Path,
    Argument(metavar="PATH", help="A job's --checkpoint-dir, or one checkpoint in it."),
]


@command(cls=CliGroup, no_args_is_help=False)
def checkpoint() -> None:
    """List, verify and export checkpoints.

    These commands need no running job, and never change a checkpoint.
    """


@command(checkpoint, name="list")
def list_(
    path: _Source,
    as_json: Annotated[bool, Option("--json", help="Print JSON.")] = False,
) -> None:
    """List checkpoints, newest first, and then incomplete ones."""
    from dataclasses import asdict

    found = _find(path)
    if as_json:
        echo_json([{"path": str(folder), **asdict(entry)} for folder, entry in found.items()])
        return
    for entry in found.values():
        facts = (
            f"step {entry.step}, {counted(entry.world_size, 'rank')}, {entry.mode}, {size(entry.size_bytes)}"
        )
        facts += ", abandoned in a resize" if entry.abandoned else ""
        facts += ", NaN weights" if entry.has_nan else ""
        echo(f"{entry.name}: {entry.problem or f'{facts}, job {entry.job}'}")


@command(checkpoint)
def verify(path: _Source) -> None:
    """Compare every file with its checksum.

    Exits with 1 if any checkpoint is damaged, incomplete or cannot be read, unless a running job is writing it.
    """
    from keepstep.checkpoint.manifest import problems_of
    from keepstep.client.views.progress_bar import progress_bar
    from keepstep.ledger.checkpoints import is_in_progress

    is_intact = True
    for folder, entry in _find(path).items():
        with progress_bar("Bytes verified", entry.size_bytes) as advance:
            problems = [entry.problem] if entry.problem else problems_of(folder, advance)
        # Verifying takes long enough for a running job to rotate its checkpoints.
        if problems and (entry.problem == _IN_PROGRESS or is_in_progress(folder) or not exists(folder)):
            echo(f"{entry.name}: {_IN_PROGRESS}")
            continue
        echo(*(f"{entry.name}: {text}" for text in problems or ["intact"]))
        is_intact &= not problems
    if not is_intact:
        raise CommandExit(EXIT_FAILED)


@command(checkpoint)
def export(
    path: _Source,
    output: Annotated[
        Path,
        Argument(metavar="OUTPUT", help="Directory for the files. None is overwritten."),
    ],
    optimizer: Annotated[bool, Option("--optimizer", help="Also export the optimizers' state.")] = False,
) -> None:
    """Write the newest checkpoint's whole weights as safetensors."""
    import importlib.util
    import tempfile

    from keepstep.client.views.progress_bar import progress_bar

    found = _find(path)
    folder, entry = next(iter(found.items()))
    if entry.problem:
        raise KeepstepError(f"cannot export {entry.name}: {entry.problem}")
    if importlib.util.find_spec("torch") is None:
        raise UsageError("keepstep checkpoint export needs PyTorch: install torch")
    from keepstep.checkpoint.safetensors_export import SafetensorsExport

    plan = SafetensorsExport(folder, with_optimizers=optimizer)
    if taken := [output / name for name in plan.sizes if os.path.lexists(output / name)]:
        raise UsageError(f"{taken[0]} exists: remove it, or choose another directory")
    try:
        output.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".export-", dir=output) as draft:
            with progress_bar("Bytes exported", sum(plan.sizes.values())) as advance:
                plan.write(Path(draft), advance)
            for name in plan.sizes:
                Path(draft, name).rename(output / name)
    except OSError as error:
        raise KeepstepError(f"cannot export to {output}: {in_short(error)}") from None
    echo(
        *(f"{output / name}: step {entry.step}, {size(count)}" for name, count in sorted(plan.sizes.items()))
    )
    if entry.has_nan:
        warn(f"warning: {entry.name} has NaN weights: `keepstep checkpoint list` shows which others do")
    if entry.abandoned:
        warn(f"warning: {entry.name} was abandoned in a resize: training went on without it")
    for other in found.values():
        if other.problem:
            warn(f"warning: skipped {other.name}, which may be newer: {other.problem}")
    for warning in plan.warnings:
        warn(f"warning: {warning}")


def _find(path: Path) -> dict[Path, ListedCheckpoint]:
    """Return the checkpoints in or at `path`: newest first, and then those that a resume ignores.

    Raises:
        UsageError: If there is none.
    """
    from dataclasses import replace

    from keepstep.checkpoint.layout import MANIFEST, has_checkpoint_files
    from keepstep.ledger import checkpoints

    try:
        entries = checkpoints.list_checkpoints(path)
        entries += checkpoints.unlisted_checkpoints(path, {entry.name for entry in entries})
        found = {path / entry.name: entry for entry in entries}
        if not found and (MANIFEST in os.listdir(path) or has_checkpoint_files(path)):
            found = {path: checkpoints.describe_checkpoint(path.absolute())}
    except OSError as error:
        raise UsageError(f"cannot read {path}: {in_short(error)}") from None
    if not found:
        raise UsageError(f"{path} has no complete checkpoint: pass a job's --checkpoint-dir")
    for folder, entry in found.items():
        if entry.problem and not entry.newer and not os.path.lexists(folder / MANIFEST):
            problem = f"incomplete: it has no {MANIFEST}, as after an interrupted save or copy"
            found[folder] = replace(
                entry, problem=_IN_PROGRESS if checkpoints.is_in_progress(folder) else problem
            )
    return found
