"""Preload this module to make the interpreter's self-test fail in every worker."""

from keepstep.transparent.process import cpython

cpython.why_frames_cannot_be_copied = lambda: "this interpreter's frames have an unknown layout"
