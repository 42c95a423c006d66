"""Promises of Keepstep, as tests."""

import os

# Tests and campaigns follow a job by the controller's detailed lines. Those of the default console set this to 0.
os.environ.setdefault("KEEPSTEP_VERBOSE", "1")
