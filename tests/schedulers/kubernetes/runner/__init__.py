"""A stand-in for the kubelet, the container runtime, cluster DNS and a volume provisioner.

It runs each bound pod's real command in Linux namespaces. No image is pulled: see `image.py`.
"""


class UnsupportedError(Exception):
    """A pod uses a feature that the node runner lacks. The test fails, so that no field is silently ignored."""


class ConfigError(Exception):
    """A container cannot be created yet, as with the kubelet's CreateContainerConfigError."""
