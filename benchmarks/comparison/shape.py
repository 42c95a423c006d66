"""The shape of one rank's batch, which the training scripts and the page both need."""

BATCH = 2  # windows of text per rank and step
CONTEXT = 64  # tokens per window
