"""The shape of one rank's batch, which the training scripts and the page both need."""

BATCH = 2  # windows of text per rank and step
LONG_BATCH = 16  # in the workload with steps of about a second
CONTEXT = 64  # tokens per window
