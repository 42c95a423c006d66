"""The fixed strings in a worker's reports of failures, by which their receivers recognize them."""

# The values of `SelfCheckFailed.check` that have rules of their own in `keepstep.core.job.protection.self_checks`.
STARTUP = "start-up"  # fails if a worker cannot be protected at all; see `keepstep.core.job.launch.fallback`
RECORD_CHECK = "record"  # the rank has stored all that a replacement needs of it
# These two checks turn protection off for every rank, whichever rank fails them.
LOOP = "training loop"  # updates are made without a commit barrier
SCRIPT = "script"  # the script did something that a recovery could not repeat
# The agent cannot restore its directories. The rank's records are intact, so a recovery is still tried.
NODE_FILES = "node files"

# A failure report that contains this is about Keepstep's own connections, which the script does not need.
GROUP_SETUP_FAILED = "Keepstep's setup of a process group failed"
# A worker puts this into its report if its own code has raised the error, and no connection or peer has failed.
RESTORE_CRASHED = "Keepstep's restore of the state failed"
SELF_TEST_FAILED = "self-test failed: "  # starts the line in which a part of the self-test gives its reason
