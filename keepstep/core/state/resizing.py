"""State of a job with a range of nodes. The rules are in `keepstep.core.job.launch.sizes` and `keepstep.core.job.resizing`."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(slots=True, kw_only=True)
class GrowthSave:
    """The save that precedes a restart on more nodes. `name` is known once the ranks have paused for it."""

    generation: int
    began_s: float
    name: str = ""


@dataclass(slots=True, kw_only=True)
class ResizeState:
    """What the controller remembers in order to change the world size. Sizes are in ranks.

    Attributes:
        first_worker: The first worker of the current size. None until a size has been chosen.
        trained_size: The last size at which the ranks got past their setup, or 0.
        failed_sizes: The sizes at which the script has failed to start, since a node last joined.
        short_since_s: Since when there are too few slots for the current size.
        larger: A size that the nodes would allow, and since when.
        growths_s: When the job recently tried to grow.
        released: The last save that the ranks were told not to wait for.
        prior_updates: The optimizer updates that an unmodified script loaded itself, if they are known.
    """

    first_worker: int | None = None
    trained_size: int = 0
    failed_sizes: set[int] = field(default_factory=set)
    short_since_s: float | None = None
    larger: tuple[int, float] | None = None
    growths_s: list[float] = field(default_factory=list)
    save: GrowthSave | None = None
    released: str = ""
    prior_updates: int | None = None

    def take_save(self) -> GrowthSave | None:
        """Give up growing, and return the save that was under way for it."""
        save = self.save
        self.save = None
        return save

    def size_failed(self, size: int) -> None:
        self.failed_sizes.add(size)

    def node_joined(self) -> None:
        """Allow the sizes that have failed again, because a broken node may have been the cause."""
        self.failed_sizes.clear()
