"""Tests against real schedulers. Run them with `make test-schedulers`."""
