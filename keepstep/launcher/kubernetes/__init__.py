"""The controller and the agents in the pods that `keepstep submit kubernetes` creates.

Tests: `tests/unit/launcher/test_kubernetes_controller.py` and `tests/schedulers/kubernetes/`.
"""
