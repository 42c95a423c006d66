"""A script with long histories passes drills, and recovers, resumes and migrates exactly."""

import signal

from tests.transparent.harness import JobDescription, Kill, Stop
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle


class TestLongLogs(LifeCycle):
    job = JobDescription("long_log.py")
    plan = (
        Drills(),
        Kill(22, ranks=(0,)),
        Kill(32, ranks=(1,)),
        Stop(36, number=signal.SIGTERM, launcher_only=True),
        MIGRATION,
    )
