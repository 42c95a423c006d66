"""Every real process declares the libraries' types before its first capture, so no test may depend on who does it."""

import pytest

from keepstep.transparent.integrations import catalog


@pytest.fixture(autouse=True, scope="session")
def _declared_types():
    catalog.declare()
