"""`NanWatch`: the periodic search for NaN in a rank's trained weights, in both modes.

`NanCheck` is one search. `--on-nan retry` also uses it for gradients.
"""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from keepstep.checkpoint.pieces import has_nan, real_values
from keepstep.core.events import NanFound
from keepstep.worker.session.state_report import ROUNDS
from keepstep.worker.tensors.checksums import is_plain
from keepstep.worker.tensors.tensor_bytes import bytes_read_ahead
from keepstep.worker.tensors.tensors import is_frozen, local_part

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_BATCH_TENSORS = 64  # for every tensor of a batch, a GPU allocates as many partial sums as for the largest


class NanCheck:
    """One search of tensors after `step` steps.

    Args:
        values: Results of `readable_values`.
        with_infinity: Whether an infinite value counts as NaN.
        unless: A scalar. Nothing is found if it is not zero.

    Attributes:
        found_nan: The result, once `poll` has returned True.
        device_flags: One small tensor per GPU, whose copy to the host has not begun.
    """

    def __init__(
        self,
        step: int,
        values: Iterable[Tensor | None],
        *,
        with_infinity: bool = False,
        unless: Tensor | None = None,
    ) -> None:
        self.step = step
        self.found_nan = False
        self._copies: list[tuple[Tensor, torch.cuda.Event]] = []
        by_gpu: defaultdict[torch.device, list[Tensor]] = defaultdict(list)
        for tensor in values:
            if tensor is not None and tensor.is_cuda:
                by_gpu[tensor.device].append(tensor)
            elif tensor is not None:
                self.found_nan |= (
                    not all(map(math.isfinite, tensor.aminmax())) if with_infinity else has_nan(tensor)
                )
        self.device_flags = [_nan_flags(tensors, with_infinity=with_infinity) for tensors in by_gpu.values()]
        if unless is not None:
            counts = local_part(unless) == 0
            self.found_nan = self.found_nan and bool(counts)
            self.device_flags = [flags & counts.to(flags.device) for flags in self.device_flags]

    def poll(self, *, wait: bool) -> bool:
        """Fetch the GPUs' results, and return whether all have arrived."""
        is_first_poll = bool(self.device_flags)
        while self.device_flags:
            flags = self.device_flags.pop()
            if (data := bytes_read_ahead(flags)) is not None:
                self.found_nan |= any(data)
            else:
                on_host = flags.to("cpu", non_blocking=True)
                self._copies.append((on_host, torch.cuda.current_stream(flags.device).record_event()))
        for on_host, copied in self._copies:
            if wait:
                if not copied.query():
                    copied.synchronize()
            elif is_first_poll or not copied.query():
                return False
            self.found_nan |= bool(on_host.any())
        return True


def any_nan(parameters: Iterable[Tensor]) -> bool:
    """Return whether this rank's part of a trained parameter holds NaN. It waits for the GPUs."""
    check = NanCheck(0, map(_trained_values, parameters))
    check.poll(wait=True)
    return check.found_nan


class NanWatch:
    """Reports the first NaN to the controller. It runs on the training thread, and never raises.

    It reads the weights in the steps of the replica comparison. That comparison cannot do this itself: its checksums
    are sums of integers, and a rank without a replica takes none. A GPU's result joins a copy that the step makes
    anyway, or else is collected in a later step, so that the host never waits for it.

    Args:
        parameters: Returns the optimizers' parameters.
    """

    def __init__(self, session: Session, parameters: Callable[[], Iterable[Tensor]]) -> None:
        self._session = session
        self._parameters = parameters
        self._started: NanCheck | None = None
        self._clean_step: int | None = None  # of the last check that found no NaN
        self._has_reported = False
        self._has_warned = False

    def start(self, step: int) -> list[Tensor]:
        """Start a check if one is due after `step` steps. Returns tensors that the caller may `read_ahead`."""
        period = self._session.link.welcome.replica_check_steps
        interval = max(1, period // ROUNDS)
        # Training often diverges at its start, so the first interval is also checked at powers of two.
        if period and (step.bit_count() == 1 if step < interval else step % interval == 0):
            self._start(step, wait=False)
        return self._started.device_flags if self._started else []

    def at_end(self, step: int) -> None:
        """Check the final weights. Call after the final barrier, because this waits for the GPU."""
        self._start(step, wait=True)
        self.collect(wait=True)

    def _start(self, step: int, *, wait: bool) -> None:
        self.collect(wait=wait)
        if step and self._started is None and not self._has_reported:
            with self._tolerating_errors():
                self._started = NanCheck(step, map(_trained_values, self._parameters()))

    def collect(self, *, wait: bool = False) -> None:
        """Handle the result of the started check, if it has arrived. Call after every `start`."""
        if (check := self._started) is None:
            return
        with self._tolerating_errors():
            if not check.poll(wait=wait):
                return
            self._started = None
            if check.found_nan:
                self._has_reported = True
                session = self._session
                session.link.send(
                    NanFound(worker=session.worker, step=check.step, clean_step=self._clean_step)
                )
            else:
                self._clean_step = check.step

    @contextlib.contextmanager
    def _tolerating_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # if the GPU is broken, the script's next call reports that
            self._started = None
            if not self._has_warned:
                self._has_warned = True
                self._session.log(f"warning: cannot check the weights for NaN: {error}")


def _nan_flags(tensors: list[Tensor], *, with_infinity: bool) -> Tensor:
    """Return one flag per batch of tensors."""
    # A sum of squares may overflow, but is NaN only if a term is. A maximum is also infinite only if a term is.
    order = math.inf if with_infinity else 2.0
    norms = [
        torch.nn.utils.get_total_norm(tensors[start : start + _BATCH_TENSORS], order)
        for start in range(0, len(tensors), _BATCH_TENSORS)
    ]
    return ~torch.stack(norms).isfinite() if with_infinity else torch.stack(norms).isnan()


def _trained_values(parameter: Tensor) -> Tensor | None:
    """Return this rank's values of a parameter, or None if it is frozen or cannot be read."""
    if is_frozen(parameter) or torch.nn.parameter.is_lazy(parameter):
        return None
    return readable_values(parameter)


def readable_values(tensor: Tensor) -> Tensor | None:
    """Return this rank's floats of a tensor, or None if it has none that can be read."""
    local = local_part(tensor)
    return real_values(local) if is_plain(local) and local.untyped_storage().nbytes() else None
