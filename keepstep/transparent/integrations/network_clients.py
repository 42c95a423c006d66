"""What the sandbox's network guard must know about libraries: which download, and which have native sockets."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from types import ModuleType
from typing import Any

from keepstep.patching.declarations import Adapter, Integration
from keepstep.patching.patches import Patches
from keepstep.transparent import sandbox
from keepstep.transparent.sandbox.network import downloads, guard, http_client
from keepstep.transparent.sandbox.network.downloads import CallerRole

_ROLES = {
    CallerRole.HTTP_CLIENT: "aiohappyeyeballs aiohttp anyio._core._sockets httpcore httpcore2 urllib3",
    CallerRole.DOWNLOADER: """
        adlfs aiobotocore azure.storage.blob azure.storage.filedatalake botocore datasets.utils.file_utils fsspec gcsfs
        google.cloud.storage huggingface_hub minio nltk.downloader oci.object_storage s3fs
        streaming.base.storage tiktoken torch.hub torchvision.datasets transformers.utils.hub
    """,
    CallerRole.READ_ONLY: """
        aiobotocore.credentials azure.identity botocore.credentials botocore.utils.IMDSFetcher
        google.auth.compute_engine google.oauth2._client google.oauth2.sts
        huggingface_hub.hf_api.HfApi.get_bucket_paths_info huggingface_hub.hf_api.HfApi.get_paths_info
    """,
    CallerRole.OPTIONAL: """
        datasets.load.increase_load_count huggingface_hub.utils._telemetry
        transformers.safetensors_conversion.spawn_conversion
    """,
    CallerRole.DECLARED: "trl.generation.vllm_client",
}
# The rest of a connection string may hold a password.
_POSTGRES_HOST = re.compile(r"(?:\bhost=|^postgres(?:ql)?://(?:.*@)?)([\w.-]+)")

#: Gets the arguments of a call, and returns the name of its peer, or None if it stays in the process.
PeerOf = Callable[..., str | None]


def _declare_clients() -> None:
    for role, names in _ROLES.items():
        downloads.register(role, *names.split())
    http_client.install()


def _grpc_peer(channel: object, target: str, *args: Any, **kwargs: Any) -> str:
    return f"{target} (gRPC)"


def _zeromq_peer(socket: object, addr: str) -> str | None:
    return None if addr.startswith("inproc:") else f"{addr} (ZeroMQ)"


def _psycopg_peer(params: dict[str, Any]) -> str:
    return f"{params.get('host') or 'the default host'} (PostgreSQL)"


def _psycopg2_peer(conninfo: str, *args: Any, **kwargs: Any) -> str:
    host = _POSTGRES_HOST.search(conninfo)
    return _psycopg_peer({"host": host and host[1]})


def _report_calls(targets: tuple[str, ...], peer_of: PeerOf, module: ModuleType, patches: Patches) -> None:
    def report_and_call(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (peer := peer_of(*args, **kwargs)) is not None:
            guard.before_native_contact(peer)
        return original(*args, **kwargs)

    if not guard.is_active():
        return
    sandbox.before_leaving(patches.remove)
    for target in targets:
        owner, _, name = target.rpartition(".")
        if owner:
            patches.method(getattr(module, owner), name, report_and_call)
        else:
            patches.function(module, name, report_and_call)


def _native_client(module: str, targets: tuple[str, ...], peer_of: PeerOf) -> Adapter:
    return Adapter(
        module=module,
        targets=targets,
        install=functools.partial(_report_calls, targets, peer_of),
        consequence="spares and drills may contact its servers",
        before_torch=True,
    )


_NATIVE_PURPOSE = "Keeps idle spares and drills from its servers."

INTEGRATIONS = (
    Integration(
        name="HTTP downloads",
        distributions=(),
        tested=(),
        purpose="Lets idle spares and drills read from model hubs and object stores.",
        declare=_declare_clients,
    ),
    Integration(
        name="gRPC",
        distributions=("grpcio",),
        tested=("1.85", "1.86"),
        purpose=_NATIVE_PURPOSE,
        adapters=(
            _native_client("grpc._channel", ("Channel.__init__",), _grpc_peer),
            _native_client("grpc.aio._channel", ("Channel.__init__",), _grpc_peer),
        ),
    ),
    Integration(
        name="PyZMQ",
        distributions=("pyzmq",),
        tested=(),
        purpose=_NATIVE_PURPOSE,
        adapters=(_native_client("zmq.sugar.socket", ("Socket.bind", "Socket.connect"), _zeromq_peer),),
    ),
    Integration(
        name="Psycopg 2",
        distributions=("psycopg2", "psycopg2-binary"),
        tested=(),
        purpose=_NATIVE_PURPOSE,
        adapters=(_native_client("psycopg2", ("_connect",), _psycopg2_peer),),
    ),
    Integration(
        name="Psycopg 3",
        distributions=("psycopg",),
        tested=(),
        purpose=_NATIVE_PURPOSE,
        adapters=(
            _native_client("psycopg.connection", ("conninfo_attempts",), _psycopg_peer),
            _native_client("psycopg.connection_async", ("conninfo_attempts_async",), _psycopg_peer),
        ),
    ),
)
