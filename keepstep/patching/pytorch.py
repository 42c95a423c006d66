"""The releases of PyTorch that are tested, and the patches that protection needs in it. Must not import torch."""

from __future__ import annotations

from keepstep.patching.patches import Patches

SUPPORTED_RELEASES = ("2.9", "2.10", "2.11", "2.12", "2.13", "2.14", "2.15", "2.16")

#: These stay for the life of the process, unless their installation fails halfway.
torch_patches = Patches()
