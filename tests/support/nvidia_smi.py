"""A mock of the two queries with which an agent finds its NVLink domain."""

import os
from pathlib import Path

CLUSTER = "1f2e3d4c-0000-4abc-8def-00000000a001"
GPU = "GPU 0: NVIDIA H100 80GB HBM3 (UUID: GPU-00000000-1111-2222-3333-444444444444)\n"
LINKS = "\t Link 0: 26.562 GB/s\n\t Link 1: 26.562 GB/s\n"
INACTIVE = "NVML: Unable to retrieve NVLink information as all links are inActive\n"


def fabric(cluster: str, clique: str) -> str:
    """Return the section of `nvidia-smi --query` about the fabric."""
    rows = {"State": "Completed", "Status": "Success", "CliqueId": clique, "ClusterUUID": cluster}
    return "    Fabric\n" + "".join(f"        {name:<34}: {value}\n" for name, value in rows.items())


def install_nvidia_smi(folder: Path, *, links: str, details: str = "", first_command: str = "") -> str:
    """Write the mock into `folder`, and return a value of PATH that finds it."""
    (folder / "links.txt").write_text(links)
    (folder / "details.txt").write_text(details)
    program = folder / "nvidia-smi"
    program.write_text(
        f'#!/bin/sh\n{first_command}\nif [ "$1" = nvlink ]; then cat {folder}/links.txt; else cat {folder}/details.txt; fi\n'
    )
    program.chmod(0o755)
    return f"{folder}{os.pathsep}{os.environ['PATH']}"
