"""A module that checks for CUDA when it is imported, as many libraries do."""

import torch

AVAILABLE = torch.cuda.is_available()
