"""Continues experiment trackers and log files on a replacement, and keeps a warm-up out of them."""

from keepstep.transparent.trackers.registry import capture, install, restore

__all__ = ["capture", "install", "restore"]
