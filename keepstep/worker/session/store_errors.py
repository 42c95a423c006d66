"""`StoreErrorGuard`: handles the errors of an exchange between ranks that training can do without."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

from keepstep.errors import ProtectionError, WireError

if TYPE_CHECKING:
    from keepstep.worker.groups.store import AgentStore
    from keepstep.worker.session.session import Session


class StoreErrorGuard:
    """Keeps store errors from the script, and logs those that no recovery explains, once per generation.

    Args:
        consequence: What the job loses while the exchange fails. It begins the warning.

    Attributes:
        reason: The last error that was logged.
    """

    def __init__(self, session: Session, consequence: str) -> None:
        self.reason: str | None = None
        self._session = session
        self._consequence = consequence
        self._logged_for: AgentStore | None = None

    @contextlib.contextmanager
    def using(self, store: AgentStore | None) -> Iterator[None]:
        """Leave the block at the first error of `store`."""
        try:
            yield
        except (RuntimeError, OSError, ProtectionError, WireError) as error:
            session = self._session
            if session.is_changing_generation or store is not session.store or store is self._logged_for:
                return
            self._logged_for = store
            self.reason = str(error)
            session.log(f"warning: {self._consequence}: {error}")
