"""The census: finds library state that changes outside the snapshot, and has the snapshot adopt it."""

from keepstep.transparent.census.service import LIBRARY_STATE, Census, prepare

__all__ = ["LIBRARY_STATE", "Census", "prepare"]
