"""Evidence that an unmodified script continues from its own checkpoint when all ranks restart. Must not import torch.

Start at `service.py`. `keepstep.core.job.protection.script_restarts` decides.

Tests: `tests/unit/transparent/restarting/` and `tests/transparent/test_script_restarts.py`.
"""
