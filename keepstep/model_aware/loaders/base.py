"""The interface between the training loop and a data source."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from keepstep.model_aware.loaders.epoch_split import RESIZABLE, EpochResize


class DataCursor(ABC):
    """Iterates over `loader` for several epochs, at a position that another process can restore.

    Attributes:
        communicates: `next_batch` and `deliver` may run collectives, so all ranks must call them together.
        replayable: A retried step can reuse the fetched batches instead of restoring the position.
        generators: The random generators whose state is part of the position.
        epoch_resize: Set by `resized` if an epoch now has another number of batches.
    """

    loader: Any
    communicates = False
    replayable = True
    generators: Sequence[Any] = ()
    epoch_resize: EpochResize | None = None

    @abstractmethod
    def next_batch(self) -> Any:
        """Fetch the next item for `deliver`. Raises StopIteration after the last epoch."""

    def deliver(self, fetched: Any, *, retry: bool = False) -> Any:
        """Turn a fetched item into the script's batch. Called again, with `retry`, when its step is retried."""
        return fetched

    @abstractmethod
    def state(self) -> dict[str, Any]:
        """Return the position. Its key "served" counts the batches of all epochs."""

    @abstractmethod
    def restore(self, state: Mapping[str, Any], *, verify: bool = True) -> None:
        """Move to a position without communicating. The caller restores the global RNG state afterwards.

        Args:
            state: A result of `state`.
            verify: False if `state` is another rank's, so that only its counts apply.
        """

    def why_not_resizable(self) -> str | None:
        """Return why another number of ranks cannot continue from a position, or None if it can."""
        name = type(self.loader).__name__
        if (dataset := getattr(self.loader, "dataset", None)) is not None:
            name += f" over {type(dataset).__name__}"
        return f"the position of the {name} cannot be divided among other ranks. That requires {RESIZABLE}"

    def resized(
        self, state: dict[str, Any], saved_ranks: int, ranks: int, log: Callable[[str], None]
    ) -> dict[str, Any]:
        """Translate a checkpoint's position to this job's world size and batch size. Check `why_not_resizable` first.

        Raises:
            UsageError: If the samples that the saved ranks have consumed are unknown.
        """
        return state

    def close(self) -> None:  # noqa: B027
        """Stop the loader's workers, if that is possible. Call `restore` before the next batch."""

    @abstractmethod
    def restart(self) -> None:
        """Move to the start of the first epoch."""

    @abstractmethod
    def warnings(self, world_size: int) -> tuple[str, ...]:
        """Return the warnings to log before training starts."""
