"""One run of a Slurm job, from its start or a requeue to its end, as its nodes share it through files."""

from __future__ import annotations

import contextlib
import json
import os
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.platforms.slurm.container import SlurmContainer
from keepstep.system import private_files
from keepstep.system.paths import matching

FOLDER = "slurm"


@dataclass(frozen=True, slots=True, kw_only=True)
class SlurmAttempt:
    """What a node needs to join the job and, if the batch host is lost, to requeue it.

    Attributes:
        job: The Slurm job id.
        restarts: How often the job was requeued before this attempt.
        nodes: The allocation. The first `training_nodes` run ranks.
        checkpoint_dir: "" if the job saves no checkpoints.
        failover_s: The time within which a lost controller is replaced; 0 if it is not.
        save_s: The time limit of a save and the stop that follows it.
        relays_node_state: Whether each node's task runs the `slurm` health source for its agent.
        exclusions_dir: The record of excluded machines.
        sbatch_options: The job's options, to check that it can start without those machines.
    """

    job: str
    restarts: int
    run_dir: str
    batch_host: str
    nodes: list[str]
    training_nodes: int
    requeue: bool
    checkpoint_dir: str
    failover_s: float
    save_s: float
    agent_flags: list[str]
    labels: dict[str, str]
    container: SlurmContainer | None = None
    relays_node_state: bool = False
    exclusions_dir: str = ""
    sbatch_options: list[str] = field(default_factory=list)

    @property
    def run(self) -> RunDirectory:
        return RunDirectory(Path(self.run_dir))

    @property
    def folder(self) -> Path:
        return self.run.path / FOLDER

    @property
    def file(self) -> Path:
        return self._file("json")

    @property
    def token_file(self) -> Path:
        return self._file("token")

    @property
    def step_id_file(self) -> Path:
        return self._file("step")

    @property
    def is_over(self) -> bool:
        """Whether the batch script has seen the job end, so that the nodes have nothing left to do."""
        return os.path.exists(self._file("ended"))  # unlike Path.exists, it survives failing storage

    @property
    def follows_another(self) -> bool:
        """Whether the run directory holds an earlier attempt of the same job."""
        return self.restarts > 0 and any(matching(self.folder, f"{self.job}.*.json"))

    def save(self, token: str) -> None:
        """Write the attempt and its token for the nodes, and delete the tokens of earlier ones. Raises OSError."""
        self.run.make_root()
        private_files.make_directory(self.folder)
        for stale in matching(self.folder, f"{self.job}.*.token"):
            stale.unlink(missing_ok=True)
        self._file("ended").unlink(missing_ok=True)  # Slurm reuses ids eventually
        private_files.replace(self.token_file, token, is_secret=True)
        private_files.replace(self.file, json.dumps(asdict(self), indent=2) + "\n", is_secret=True)

    def mark_over(self) -> None:
        with contextlib.suppress(OSError):  # Slurm stops the nodes anyway
            self.token_file.unlink(missing_ok=True)
            private_files.touch(self._file("ended"))

    def record_requeue(self, checkpoint: str) -> None:
        """Record the checkpoint to resume from. The file is empty, to fit on a full disk. Raises OSError."""
        private_files.touch(self._file(f"requeued-{checkpoint}"))

    def earlier_requeues(self) -> list[str]:
        """Return the checkpoints that earlier attempts recorded, oldest first."""
        pattern = re.compile(rf"{re.escape(self.job)}\.([0-9]+)\.requeued-(.*)")
        matches = (pattern.fullmatch(path.name) for path in matching(self.folder, f"{self.job}.*"))
        checkpoints = {int(match[1]): match[2] for match in matches if match}
        return [checkpoints[restarts] for restarts in sorted(checkpoints) if restarts < self.restarts]

    def _file(self, kind: str) -> Path:
        return self.folder / f"{self.job}.{self.restarts}.{kind}"


def load_attempt(file: Path) -> SlurmAttempt:
    """Read what `SlurmAttempt.save` wrote. Raises UsageError."""
    try:
        fields = dict(json.loads(file.read_text()))
        container = fields.pop("container", None)
        return SlurmAttempt(**fields, container=container and SlurmContainer(**container))
    except (OSError, ValueError, TypeError) as error:
        raise UsageError(
            f"cannot read {file} ({getattr(error, 'strerror', error)}): all nodes must share the run directory"
        ) from None
