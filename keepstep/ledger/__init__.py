"""What a job stores: the hash-chained ledger, the run directory and the views read from them."""
