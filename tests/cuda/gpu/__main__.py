"""`python -m tests.cuda.gpu [PART...]`. The runner needs Keepstep's dependencies, so they are provided first."""

import sys

from tests.cuda.gpu import packages

packages.provide()

from tests.cuda.gpu.runner import main  # noqa: E402

sys.exit(main())
