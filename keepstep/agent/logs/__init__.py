"""Store, index, merge and display worker logs."""
