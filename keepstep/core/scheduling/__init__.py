"""Assign ranks to workers: spare placement, migration, backfill jobs and preemption."""
