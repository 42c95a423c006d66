"""A module that initializes CUDA when it is imported."""

import torch

CAPABILITY = torch.cuda.get_device_capability()
