"""Adapters for DDP, FSDP2, device meshes and pipeline schedules."""
