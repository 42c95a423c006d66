"""Prepare a pod's volumes as directories, and provision persistent volume claims."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.schedulers.kubernetes.api import Api, Object, path_of
from tests.schedulers.kubernetes.runner import UnsupportedError
from tests.schedulers.kubernetes.runner.environment import data_of, field_of

STORAGE_CLASS = {
    "metadata": {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "keepstep.test/directories",
}
PROJECTED = ("secret", "configMap", "downwardAPI", "projected")


def provision(api: Api, folder: Path, claim: Object) -> None:
    """Create a volume for a claim of the default class. Like a new disk, only root can write to it."""
    metadata, spec = claim["metadata"], claim["spec"]
    directory = folder / "claims" / metadata["uid"]
    if spec.get("storageClassName") != "standard" or directory.exists():
        return
    directory.mkdir(parents=True)
    volume = {
        "capacity": spec["resources"]["requests"],
        "accessModes": spec["accessModes"],
        "storageClassName": "standard",
        "claimRef": {key: metadata[key] for key in ("name", "namespace", "uid")},
        "hostPath": {"path": str(directory)},
    }
    api.create(path_of("persistentvolumes"), {"metadata": {"name": f"pvc-{metadata['uid']}"}, "spec": volume})


class Volumes:
    """The volumes of one pod. Those on disk outlive the pod, so that tests can read them."""

    def __init__(self, api: Api, pod: Object, cluster_folder: Path, pod_folder: Path) -> None:
        self._api, self._pod = api, pod
        self._cluster_folder, self._folder = cluster_folder, pod_folder / "volumes"
        self._security = pod["spec"].get("securityContext", {})
        self._prepared: dict[str, tuple[Path, bool]] = {}
        self._in_memory: list[Path] = []

    def mounts(self, container: Object) -> dict[str, tuple[str, bool]]:
        """Return the host path and whether it is read-only, by the path in the container."""
        mounts = {"/dev/shm": (str(self._memory(self._folder / ".shm", "64Mi")), False)}
        volumes = {volume["name"]: volume for volume in self._pod["spec"].get("volumes", ())}
        for mount in container.get("volumeMounts", ()):
            if "subPathExpr" in mount:
                raise UnsupportedError("subPathExpr")
            if mount["name"] not in self._prepared:
                self._prepared[mount["name"]] = self._prepare(volumes[mount["name"]])
            whole, read_only = self._prepared[mount["name"]]
            if not (source := whole / mount.get("subPath", "")).exists():
                source.mkdir(parents=True)
                source.chmod(whole.stat().st_mode)
            mounts[mount["mountPath"].rstrip("/")] = (str(source), read_only or mount.get("readOnly", False))
        return mounts

    def release(self) -> None:
        for directory in self._in_memory:
            subprocess.run(["umount", "--lazy", directory], check=True)

    def _prepare(self, volume: Object) -> tuple[Path, bool]:
        [(kind, source)] = ((key, value) for key, value in volume.items() if key != "name")
        path = self._folder / volume["name"]
        if kind == "hostPath":  # each node has its own empty file system
            path = self._cluster_folder / "nodes" / self._pod["spec"]["nodeName"] / source["path"].lstrip("/")
            is_file = source.get("type", "") not in ("", "Directory", "DirectoryOrCreate")
            if not path.exists():
                (path.parent if is_file else path).mkdir(parents=True, exist_ok=True)
                path.touch()
            return path, False
        if kind == "persistentVolumeClaim":
            claim = path_of("persistentvolumeclaims", self._pod["metadata"]["namespace"], source["claimName"])
            path = self._cluster_folder / "claims" / self._api.get(claim)["metadata"]["uid"]
        elif kind == "emptyDir":
            path.mkdir(parents=True, exist_ok=True)
            if source.get("medium") == "Memory":
                self._memory(path, source.get("sizeLimit", "50%"))
            path.chmod(0o777)
        elif kind in PROJECTED:
            self._project(path, source["sources"] if kind == "projected" else [{kind: source}], source)
        else:
            raise UnsupportedError(f"a volume of type {kind}")
        self._apply_group(path, 0o440 if kind in PROJECTED else 0o660, kind == "persistentVolumeClaim")
        return path, kind in PROJECTED

    def _memory(self, directory: Path, size: str) -> Path:
        if directory not in self._in_memory:
            directory.mkdir(parents=True, exist_ok=True)
            option = f"size={size.removesuffix('i')}"
            subprocess.run(["mount", "-t", "tmpfs", "-o", option, "tmpfs", directory], check=True)
            self._in_memory.append(directory)
        return directory

    def _project(self, directory: Path, sources: list[Object], volume: Object) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        for [(kind, source)] in (item.items() for item in sources):
            for item, content in self._files(kind, source):
                path = directory / item["path"]
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
                path.chmod(item.get("mode", volume["defaultMode"]))

    def _files(self, kind: str, source: Object) -> Iterator[tuple[Object, bytes]]:
        if kind == "serviceAccountToken":
            yield source, self._token(source).encode()
        elif kind == "downwardAPI":
            for item in source["items"]:
                yield item, field_of(self._pod, item["fieldRef"]["fieldPath"]).encode()
        else:
            name, optional = source.get("name") or source["secretName"], source.get("optional", False)
            data = data_of(self._api, self._pod, f"{kind.lower()}s", name, optional)
            for item in source.get("items") or [{"key": key, "path": key} for key in data]:
                yield item, data[item["key"]]

    def _token(self, source: Object) -> str:
        metadata = self._pod["metadata"]
        spec = {
            "audiences": [source["audience"]] if "audience" in source else [],
            "expirationSeconds": source["expirationSeconds"],
            "boundObjectRef": {"kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]},
        }
        account = self._pod["spec"]["serviceAccountName"]
        path = path_of("serviceaccounts", metadata["namespace"], account, "token")
        return str(self._api.create(path, {"spec": spec})["status"]["token"])

    def _apply_group(self, root: Path, mask: int, persistent: bool) -> None:
        """Give `fsGroup` access to every file. The kubelet does this each time that a pod mounts the volume."""
        if (group := self._security.get("fsGroup")) is None:
            return
        wanted = mask | 0o2110
        matches = root.stat().st_gid == group and root.stat().st_mode & wanted == wanted
        if persistent and matches and self._security.get("fsGroupChangePolicy") == "OnRootMismatch":
            return
        for path in (root, *root.rglob("*")):
            if not path.is_symlink():
                os.chown(path, -1, group)
                path.chmod(path.stat().st_mode | (wanted if path.is_dir() else mask))
