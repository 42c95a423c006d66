"""Fixtures of the mirror tests."""

import pytest
import torch


@pytest.fixture(autouse=True)
def single_thread():
    """Compute as a worker does. OpenMP's spinning threads would also starve the mirror's on a busy machine."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)
