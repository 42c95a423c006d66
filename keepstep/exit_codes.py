"""Exit codes of the commands and of worker processes. Scripts and schedulers depend on these values."""

from __future__ import annotations

# Commands
EXIT_FAILED = 1
EXIT_USAGE = 2  # invalid arguments, or a script that uses the API in an unsupported way
# With --on-nan retry, NaN gradients have recurred, or their step cannot be repeated.
EXIT_NAN = 65  # EX_DATAERR
EXIT_UNPROTECTED = 69  # EX_UNAVAILABLE: --require-protection was given, and the job is not protected
EXIT_INTERNAL = 70  # EX_SOFTWARE: a bug in Keepstep
EXIT_RECOVERY_FAILED = 71  # a recovery has failed, and no restart or rollback could take its place
EXIT_TEMPFAIL = 75  # EX_TEMPFAIL: no spare or no controller in time, or a migration that is still running
EXIT_INTERRUPTED = 130

# The controller's pod on Kubernetes
EXIT_JOB_FAILED = 3  # the job has ended with an error, so the pod must not be replaced

# `keepstep prove`
EXIT_IDENTICAL = 0
EXIT_DIFFERENT = 1
EXIT_NONDETERMINISTIC = 3
EXIT_FAULT_NOT_INJECTED = 4
EXIT_INCONCLUSIVE = 5

# Worker processes
EXIT_FENCED = 73  # another worker runs this rank now
EXIT_ORPHANED = 74  # the agent is gone
EXIT_STRANDED = 76  # the job needed a restart that never came
EXIT_WARMUP_FAILED = 77
EXIT_PEER_LOST = 78  # its collectives failed because of another worker
EXIT_HARDWARE = 79
EXIT_CHECK_FAILED = 80  # a spare failed its check, and no controller stopped it
EXIT_RESTART_IN_PLACE = 81  # a survivor cannot replay or abort its collectives, and restarts on its slot
EXIT_RANK_READ = 83  # a hot spare exits instead of giving its script a provisional rank variable
EXIT_SANDBOX_REMOVED = 84  # a cleanup has removed the scratch space of a spare
EXIT_OUTDATED = 85  # a spare has read another version of a file than the ranks, which a new one will not
EXIT_GPU_BUSY = 86  # its GPU has not finished its work after an abort, which a long kernel explains too
EXIT_WARM_UP_STOPPED = 87  # an early warm-up would have used a service, a port or the ranks' memory
