"""Asynchronous saves of `torch.distributed.checkpoint`, which a recovery repeats. Start with `saves`."""
