"""Print a job's objects as YAML for `--dry-run`."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence

import yaml

from keepstep.platforms.kubernetes.manifests import TOKEN_KEY, Manifest

# PyYAML leaves y, n, 1e3 and 0o7 unquoted, and Kubernetes reads them as booleans and numbers.
_PLAIN = re.compile(r"(?![yYnN]\Z)(--)?[A-Za-z/][A-Za-z0-9_./=-]*")


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: object) -> bool:
        return True

    def represent_text(self, text: str) -> yaml.ScalarNode:
        return self.represent_scalar("tag:yaml.org,2002:str", text, None if _PLAIN.fullmatch(text) else '"')


_Dumper.add_representer(str, _Dumper.represent_text)


def as_yaml(manifests: Sequence[Manifest]) -> str:
    """Return the objects for `kubectl apply`, after a comment on how to add the token."""
    metadata = manifests[0]["metadata"]
    where = f" --namespace {metadata['namespace']}" if "namespace" in metadata else ""
    return (
        "# The job's token is never printed. Create it before you apply these objects:\n"
        f"#   openssl rand -hex 32 | kubectl create secret generic {metadata['name']}{where} "
        f"--from-file={TOKEN_KEY}=/dev/stdin\n"
    ) + str(yaml.dump_all(manifests, Dumper=_Dumper, sort_keys=False, width=sys.maxsize))
