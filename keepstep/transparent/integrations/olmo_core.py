"""OLMo-core: its loader's threads, its checkpointer's waits for files, and the timings among the metrics that its trainer reduces."""

from __future__ import annotations

import collections
import functools
import os
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches

_SAVING = "olmo_core.train.checkpoint"


@functools.cache
def _pool(pid: int, name: str) -> ThreadPoolExecutor:
    """Return a process's thread of this name. No snapshot refers to it, so a replacement starts its own."""
    return ThreadPoolExecutor(1, thread_name_prefix=name)


def _prefetched(source: Iterable[Any], count: int, name: str) -> Iterator[Any]:
    """Read `count` items ahead. Unlike a thread that blocks on a full queue, finished tasks hide no item."""
    items = zip(source)  # so that None only stands for the end
    ahead: collections.deque[Any] = collections.deque()
    while True:
        while len(ahead) <= count:
            ahead.append(_pool(os.getpid(), name).submit(next, items, None))
        task = ahead.popleft()
        if (error := task.exception()) is not None:
            raise sys.modules["olmo_core.exceptions"].OLMoThreadError(
                f"generator thread {name} failed"
            ) from error
        if (item := task.result()) is None:
            return
        yield item[0]


def _adapt_loader(module: ModuleType, patches: Patches) -> None:
    from torch.utils.data import get_worker_info

    from keepstep.transparent.process import executor_tasks, launch

    def threaded_generator(original: Any, source: Any, *, maxsize: int, thread_name: str) -> Any:
        if not launch.applies() or get_worker_info() is not None:
            return original(source, maxsize=maxsize, thread_name=thread_name)
        return _prefetched(source, maxsize, thread_name)

    executor_tasks.tracked_functions.add(_prefetched.__code__)
    patches.function(module, "threaded_generator", threaded_generator)


def _adapt_metrics(module: ModuleType, patches: Patches) -> None:
    from keepstep.transparent.drill import recording

    recording.UNCOMPARED_SENDERS.add(f"{module.__name__}.reduce_metrics")


class _CheckpointFiles:
    """Skips the checks by which a rank follows rank 0 through a save's directories, when rank 0 is not in step.

    A warm-up is alone. A replacement whose predecessor has written its part finds the directory renamed already.
    """

    def __init__(self) -> None:
        self._staging_folder: str | None = None

    def _is_out_of_step(self) -> bool:
        from keepstep.transparent import sandbox
        from keepstep.transparent.journal import interception

        if sandbox.active():
            return True
        journal = interception.installed()
        if journal is None or journal.replay is None or self._staging_folder is None:
            return False
        return journal.replay.has_worked_in(f"{self._staging_folder}/train")

    def prepare_dir(self, original: Any, checkpointer: Any, folder: Any, **options: Any) -> Any:
        self._staging_folder = os.path.realpath(f"{folder}-tmp")
        return original(checkpointer, folder, **options)

    def check(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        return self._is_out_of_step() or original(*args, **kwargs)


def _adapt_checkpointer(module: ModuleType, patches: Patches) -> None:
    from keepstep.transparent import sandbox

    def save_train_state(original: Any, checkpointer: Any, folder: Any, staging: Any, state: Any) -> Any:
        if sandbox.active():
            (staging / "train").mkdir(parents=True, exist_ok=True)
        return original(checkpointer, folder, staging, state)

    def wait_for_save(original: Any, *args: Any, **kwargs: Any) -> None:
        if not sandbox.active():  # there, an asynchronous save writes nothing
            original(*args, **kwargs)

    files = _CheckpointFiles()
    saving = sys.modules[_SAVING]
    patches.method(saving.Checkpointer, "_prepare_dir", files.prepare_dir)
    patches.method(saving.Checkpointer, "_save_train_state", save_train_state)
    patches.function(saving, "wait_for", files.check)
    patches.function(saving, "dir_is_empty", files.check)
    patches.function(module, "wait_for", wait_for_save)


def _adapt_trainer(module: ModuleType, patches: Patches) -> None:
    """Log a save's duration instead of reducing it.

    The save's thread adds that metric at any moment. In a recovery the ranks are then at different lines, so they
    would reduce different metrics, and wait for each other.
    """

    def record_metric(original: Any, trainer: Any, name: str, value: Any, *args: Any, **kwargs: Any) -> None:
        if name == "checkpoint/save_async_duration_s":
            module.log.info("%s=%s", name, value)
        else:
            original(trainer, name, value, *args, **kwargs)

    patches.method(module.Trainer, "record_metric", record_metric)


INTEGRATIONS = (
    Integration(
        name="OLMo-core",
        distributions=("ai2-olmo-core",),
        tested=("3.0",),
        purpose="Restores the loader's prefetching threads, and lets a replacement repeat a save on its own. "
        "An asynchronous save's duration goes to the log instead of the metrics.",
        adapters=(
            Adapter(
                module="olmo_core.train.trainer",
                targets=("Trainer.record_metric", "log"),
                install=_adapt_trainer,
                consequence="a recovery during an asynchronous save may hang",
            ),
            Adapter(
                module="olmo_core.train.callbacks.checkpointer",
                targets=(
                    "wait_for",
                    f"{_SAVING}:wait_for",
                    f"{_SAVING}:dir_is_empty",
                    f"{_SAVING}:Checkpointer._prepare_dir",
                    f"{_SAVING}:Checkpointer._save_train_state",
                ),
                install=_adapt_checkpointer,
                consequence="a replacement may wait in vain for a checkpoint's directory",
            ),
            Adapter(
                module="olmo_core.data.data_loader",
                targets=("threaded_generator", "olmo_core.exceptions:OLMoThreadError"),
                install=_adapt_loader,
                consequence="a replacement may read other data, unless the loader has workers or num_threads=0",
            ),
            Adapter(
                module="olmo_core.train.utils",
                targets=("reduce_metrics",),
                install=_adapt_metrics,
                consequence="a drill may find that the steps do not repeat",
            ),
        ),
    ),
)
