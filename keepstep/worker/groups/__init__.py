"""The gloo and NCCL groups of one generation, on which each mode builds its own process groups."""
