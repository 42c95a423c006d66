"""Test images. Each has the host's /usr, this Python environment and this checkout's Keepstep, read-only."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import asdict, dataclass, field
from pathlib import Path
from urllib.parse import quote

CHECKOUT = Path(__file__).parents[4]
SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache", "/etc/alternatives")
PYTHON = f"/opt/python/bin/{Path(sys.executable).name}"
VARIABLES = {
    "PATH": "/opt/bin:/opt/python/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "PYTHONPATH": "/opt/source",
    "LANG": "C.UTF-8",
}


@dataclass(frozen=True, kw_only=True)
class Image:
    """What a Dockerfile would set.

    Attributes:
        files: Host files or directories, by their path in the container. They are read-only.
        uid: The image's USER. No other user but root has an entry in /etc/passwd.
    """

    files: dict[str, str] = field(default_factory=dict)
    variables: dict[str, str] = field(default_factory=dict)
    entrypoint: list[str] = field(default_factory=list)
    command: list[str] = field(default_factory=list)
    workdir: str = "/workspace"
    uid: int = 0

    def push(self, folder: Path, name: str) -> None:
        (folder / "images").mkdir(exist_ok=True)
        (folder / "images" / quote(name, safe="")).write_text(json.dumps(asdict(self)))

    @staticmethod
    def pull(folder: Path, name: str) -> Image | None:
        path = folder / "images" / quote(name, safe="")
        return Image(**json.loads(path.read_text())) if path.exists() else None

    def home_of(self, uid: int) -> str:
        return "/root" if uid == 0 else "/home/user" if uid == self.uid else "/"

    def unpack(self, root: Path) -> dict[str, str]:
        """Create a root file system, and return the host paths to mount in it, by their path there."""
        for name in ("etc", "opt/bin", "root", "tmp", "var/tmp", "run", self.workdir.lstrip("/")):
            (root / name).mkdir(parents=True, exist_ok=True)
        for name in ("tmp", "var/tmp"):
            (root / name).chmod(0o1777)
        (root / "var/run").symlink_to("../run")
        users = ["root:x:0:0::/root:/bin/sh\n"]
        if self.uid:
            users.append(f"user:x:{self.uid}:{self.uid}::/home/user:/bin/sh\n")
            (root / "home/user").mkdir(parents=True, exist_ok=True)
            os.chown(root / "home/user", self.uid, self.uid)
        (root / "etc/passwd").write_text("".join(users))
        (root / "etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (root / "etc/host.conf").write_text("multi on\n")
        (root / "etc/hosts").symlink_to("pod/hosts")  # a mounted file could not be replaced atomically
        script = root / "opt/bin/keepstep"
        script.write_text(f"#!{PYTHON}\nimport sys\nfrom keepstep.__main__ import main\nsys.exit(main())\n")
        script.chmod(0o755)
        return {
            **{path: path for path in (*SYSTEM, sys.base_prefix) if os.path.exists(path)},
            "/opt/python": sys.prefix,
            "/opt/source/keepstep": str(CHECKOUT / "keepstep"),
            "/opt/source/sitecustomize.py": str(CHECKOUT / "tests/prefork/sitecustomize.py"),
            "/opt/source/fork_by_default.py": str(CHECKOUT / "tests/prefork/fork_by_default.py"),
            **self.files,
        }
