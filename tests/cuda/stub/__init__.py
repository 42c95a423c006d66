"""A stub of the CUDA runtime and NCCL that lets the CUDA build of PyTorch run without a GPU."""
