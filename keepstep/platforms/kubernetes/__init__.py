"""Kubernetes: the objects of a job, their submission, and the API calls of the controller's pod.

Tests: `tests/unit/platforms/kubernetes/` and `tests/schedulers/kubernetes/`.
"""
