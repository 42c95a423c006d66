"""A script whose loaders prefetch in threads passes drills, and recovers, resumes and migrates exactly."""

import signal

from tests.transparent.harness import JobDescription, Kill, Stop
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle


class TestPrefetchers(LifeCycle):
    job = JobDescription("prefetching.py")
    plan = (
        Drills(),
        Kill(20, ranks=(0,)),
        Kill(28, ranks=(1,)),
        Stop(35, number=signal.SIGTERM, launcher_only=True),
        MIGRATION,
    )
