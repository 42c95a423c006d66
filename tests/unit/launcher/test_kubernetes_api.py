"""Requests for Jobs, against an HTTPS server on loopback."""

from __future__ import annotations

import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from keepstep.platforms.kubernetes.api import ApiError, JobsApi
from tests.support.certificates import Authority


def test_jobs_are_read_and_patched_as_the_service_account(tmp_path: Path) -> None:
    patches = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            statuses = {"/apis/batch/v1/namespaces/team/jobs/train": 200}
            allowed = self.headers["Authorization"] == "Bearer a-token"
            self.send_response(statuses.get(self.path, 404) if allowed else 403)
            self.send_header("Content-Length", "17")
            self.end_headers()
            self.wfile.write(b'{"message": "hi"}')

        def do_PATCH(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            patches.append((self.headers["Content-Type"], json.loads(body)))
            self.do_GET()

    authority = Authority(tmp_path / "authority")
    files, tls = authority.issue("api"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert, files.key)
    (tmp_path / "ca.crt").write_bytes(authority.certificate.read_bytes())
    (tmp_path / "namespace").write_text("team")
    (tmp_path / "token").write_text("a-token\n")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        environ = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(server.server_port)}
        api = JobsApi(environ, tmp_path)
        assert api.get("train") == {"message": "hi"}
        assert api.get("gone") is None
        api.patch_spec("train", {"suspend": True})
        assert patches == [("application/merge-patch+json", {"spec": {"suspend": True}})]
        (tmp_path / "token").write_text("another")
        with pytest.raises(ApiError, match="answered 403: hi"):
            api.get("train")
        server.shutdown()
    with pytest.raises(ApiError, match="cannot reach"):
        api.get("train")
