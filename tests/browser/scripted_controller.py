"""A stand-in for a controller's HTTP API, for jobs that are too large or too odd to run."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from keepstep.wire.transport.auth import CHALLENGE_HEADER, CHALLENGE_PATH
from tests.browser.dashboard import dashboard_command
from tests.support import net_documents
from tests.support.proofs import CHALLENGE, is_proven
from tests.unit.dashboard.runs import running_status

TOKEN = "the-write-token-of-the-browser-tests"


class ScriptedController:
    """Serves documents that a test may change at any time, and records the POST requests with the token.

    The last of `names` is a spare node. The first one's uplink loses packets.
    """

    def __init__(self, names: Sequence[str], per_node: int) -> None:
        self.posts: list[tuple[str, Any]] = []
        self.available = True
        self.incidents: list[dict[str, Any]] = []
        self.url = ""
        ranks = per_node * (len(names) - 1)
        workers = [
            {
                "worker": number, "rank": number if number < ranks else None, "node": names[number // per_node],
                "slot": number % per_node, "pid": 1000 + number, "step": 1200,
                "state": "playing" if number < ranks else "hot",
            }
            for number in range(ranks + per_node)
        ]  # fmt: skip
        nodes = [
            {
                "node": name, "state": "connected", "silent_s": None, "slots": per_node, "labels": {},
                "ranks": [*range(first, min(first + per_node, ranks))], "spares": per_node * (first == ranks),
            }
            for name, first in zip(names, range(0, ranks + 1, per_node), strict=True)
        ]  # fmt: skip
        spares = {"hot": per_node, "warm": 0, "starting": 0}
        self.status = running_status(ranks, step=1200, workers=workers, nodes=nodes, spares=spares)
        self.health = {name: {"verdict": "", "slots": {}, "readings": []} for name in names}
        self.network = net_documents.documents(list(names), leaves=max(2, len(names) // 32))
        self.network["diagnosis"]["findings"] = [net_documents.finding(net_documents.link(names[0], "leaf0"))]
        for pair in self.network["matrix"]["pairs"]:
            if pair["source"] == names[0]:
                pair |= {"lost": 3, "loss": 0.02, "p50_ns": 4_000_000}

    def add_incident(self, reason: str, **more: Any) -> None:
        incident = {
            "number": len(self.incidents) + 1, "state": "closed", "reason": reason, "resolution": "rebuilt",
            "time_s": 100.0, "opened_s": 100.0, "first_evidence_s": 99.9, "closed_s": 100.5, "total_s": 0.6,
            "phases_s": {"detect": 0.1, "connect": 0.2, "transfer": 0.3}, **more,
        }  # fmt: skip
        self.incidents.append(incident)
        self.status = self.status | {"incident": incident, "incidents": len(self.incidents)}

    def add_reading(self, node: str, slot: int, severity: str, detail: str) -> None:
        reading = {
            "source": "nvml",
            "kind": "temperature",
            "device": f"gpu{slot}",
            "slot": slot,
            "code": None,
        }
        reading |= {"severity": severity, "value": 91, "limit": 87, "detail": detail, "seen_s": 0, "count": 1}
        self.health[node] |= {"slots": {str(slot): {"verdict": ""}}, "readings": [reading]}

    def document(self, path: str) -> Any:
        return {
            "/api/status": self.status,
            "/api/incidents": {"incidents": self.incidents},
            "/api/health": {"now_s": 1.0, "dry_run": False, "nodes": self.health},
            **{f"/api/net/{name}": document for name, document in self.network.items()},
        }.get(path.partition("?")[0])

    @contextmanager
    def watched(self, folder: Path) -> Iterator[str]:
        """Serve on loopback, and yield the URL of a `keepstep dashboard` that has joined."""
        token_file = folder / "token"
        token_file.touch(mode=0o600)
        token_file.write_text(TOKEN)
        with _Server(("127.0.0.1", 0), _Handler) as server:
            server.controller, self.url = self, f"http://127.0.0.1:{server.server_port}"
            threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            try:
                with dashboard_command(folder, "--join", self.url, "--token-file", str(token_file)) as url:
                    yield url
            finally:
                server.shutdown()


class _Server(ThreadingHTTPServer):
    controller: ScriptedController


class _Handler(BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        if self.path == CHALLENGE_PATH:
            self._answer(200, {})
        elif self.server.controller.available:
            document = self.server.controller.document(self.path)
            self._answer(404 if document is None else 200, document or {"error": "no such route"})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if not is_proven(self, body, TOKEN):
            self._answer(401, {"error": "wrong token"})
        else:
            self.server.controller.posts.append((self.path, json.loads(body)))
            self._answer(202, {"accepted": True})

    def _answer(self, status: int, document: Any) -> None:
        data = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(data)))
        self.send_header(CHALLENGE_HEADER, CHALLENGE)
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_: Any) -> None:
        pass
