"""`keepstep guarantee`: verify ledgers and render the report."""
