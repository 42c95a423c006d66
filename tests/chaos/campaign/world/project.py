"""A user's directory with code, a configuration, a library and data, and the changes to them."""

from __future__ import annotations

import contextlib
import json
import random
import shutil
from collections.abc import Iterator
from pathlib import Path

from tests.chaos.campaign.world.plan import WorldJobPlan

SCRIPTS = Path(__file__).parent / "scripts"
LIBRARY = "campaign_losses"
TOKENS = "tokens.bin"
TOKENS_BYTES = 24 << 20
START_STEP = 4  # of the checkpoint that the job starts from
SAVE_EVERY_STEPS = 25
# The file, the old text and the new text. Each edit would change the weights of a rank that it reached.
EDITS = {
    "module": ("workload.py", "hidden.tanh()", "hidden.relu()"),
    "script": ("train.py", "0.5 * ", "-0.25 * "),
    "config": ("config.json", '"width": 16', '"width": 24'),
    "setting": ("config.json", f'"first_save": {START_STEP}', '"first_save": 1'),  # only between jobs
}


class Project:
    """The working directory of a job.

    Args:
        last_step_file: Tells the script when to end. All ranks must see it at once, so no node may cache it.
    """

    def __init__(self, folder: Path, last_step_file: Path) -> None:
        self.folder = folder
        self.last_step_file = last_step_file
        self._unedited: dict[str, str] = {}

    def create(self, plan: WorldJobPlan, queue_url: str) -> None:
        self._write("train.py", (SCRIPTS / f"{plan.script}.py").read_text())
        self._write("workload.py", (SCRIPTS / "workload.py").read_text())
        config = {
            "width": 16,
            "parallel": plan.parallel,
            "first_save": START_STEP,
            "save_every": SAVE_EVERY_STEPS if "rotation" in plan.changes else None,
            "queue": queue_url if "queue" in plan.changes else None,
        }
        self._write("config.json", json.dumps(config))
        self.install_library(version=1)
        self.write_data(seed=1)

    def stop_at(self, step: int) -> None:
        self._write(self.last_step_file, str(step))

    def own_checkpoints(self) -> set[Path]:
        return set(self.folder.glob("out/checkpoint-*"))

    def results(self) -> dict[str, bytes]:
        found = (path for path in (self.folder / "results").rglob("*") if path.is_file())
        return {str(path.relative_to(self.folder)): path.read_bytes() for path in found}

    def items_ahead(self, rank: int) -> int:
        """Return by how much the number of a rank's latest item from the queue exceeds its step."""
        step, item = (self.folder / f"items-{rank}.txt").read_text().splitlines()[-1].split()
        return int(item) - int(step)

    def without_saves(self) -> contextlib.AbstractContextManager[None]:
        """Keep the script from saving. No job may run when this begins or ends, or the ranks could disagree."""
        return self._switched("saves-are-off")

    def with_watchdog(self) -> contextlib.AbstractContextManager[None]:
        """Have each step set an alarm that ends the rank."""
        return self._switched("watchdog-is-on")

    @contextlib.contextmanager
    def _switched(self, name: str) -> Iterator[None]:
        switch = self.last_step_file.with_name(name)
        switch.touch()
        try:
            yield
        finally:
            switch.unlink()

    def edit(self, kind: str) -> None:
        name, old, new = EDITS[kind]
        text = self._unedited[name] = (self.folder / name).read_text()
        assert text.count(old) == 1, f"{name} must contain {old!r} once"
        self._write(name, text.replace(old, new))

    def undo_edits(self) -> None:
        while self._unedited:
            self._write(*self._unedited.popitem())

    def install_library(self, version: int) -> None:
        for old in self.folder.glob("site-packages/*"):
            shutil.rmtree(old)
        source = (
            f'import torch\n__version__ = "{version}.0"\n'
            f"def loss(x, y):\n    return torch.nn.functional.smooth_l1_loss(x, y, beta=1 / {version})\n"
        )
        info = f"site-packages/{LIBRARY}-{version}.0.dist-info"
        self._write(f"site-packages/{LIBRARY}/__init__.py", source)
        self._write(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {LIBRARY}\nVersion: {version}.0\n")
        self._write(f"{info}/RECORD", f"{LIBRARY}/__init__.py,,\n")

    def write_data(self, seed: int) -> None:
        self._write(f"data/{TOKENS}", random.Random(seed).randbytes(TOKENS_BYTES))

    @contextlib.contextmanager
    def without_data(self) -> Iterator[None]:
        """Take the data's directory away. The ranks keep their maps, but no setup can open it."""
        away = (self.folder / "data").rename(self.folder / "data-away")
        try:
            yield
        finally:
            away.rename(self.folder / "data")

    def _write(self, name: str | Path, content: str | bytes) -> None:
        """Replace a file as editors, git and rsync do."""
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_suffix(".draft")
        draft.write_bytes(content.encode() if isinstance(content, str) else content)
        shutil.chown(draft, self.folder.stat().st_uid)
        draft.replace(path)
