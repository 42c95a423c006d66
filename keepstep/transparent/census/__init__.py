"""The census: finds library state that changes outside the snapshot, and has the snapshot adopt it."""

from keepstep.transparent.census.service import Census, prepare

__all__ = ["Census", "prepare"]
