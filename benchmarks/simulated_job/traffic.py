"""Peaks of the agents' traffic, by which a small simulation shows what would break a large job."""

from __future__ import annotations

import multiprocessing
from collections import defaultdict
from typing import Any

from keepstep.agent.peers.queries import PeerQueries
from keepstep.agent.store import GenerationStore
from keepstep.wire.messages import PeerFetch

_PEAKS = ("store_keys", "store_value_bytes", "store_written_bytes", "agents_asked")


class TrafficPeaks:
    """The largest values in any agent. Create it before the agents fork, and call `install` in each."""

    def __init__(self, agents: int) -> None:
        self._peaks = {name: multiprocessing.RawArray("q", agents) for name in _PEAKS}

    def read(self) -> dict[str, int]:
        return {name: max(by_agent) for name, by_agent in self._peaks.items()}

    def install(self, agent: int) -> None:
        set_value = GenerationStore._set
        send_request = PeerQueries._request
        asked: dict[int, set[str]] = defaultdict(set)  # by the rank whose state was looked up

        def note(name: str, value: int) -> None:
            self._peaks[name][agent] = max(self._peaks[name][agent], value)

        def set_and_count(store: GenerationStore, key: str, value: bytes) -> None:
            note("store_keys", len(store._values))
            note("store_value_bytes", len(value))
            self._peaks["store_written_bytes"][agent] += len(value)
            set_value(store, key, value)

        def request_and_count(queries: PeerQueries, address: str, request: PeerFetch) -> Any:
            asked[request.rank].add(address)
            note("agents_asked", len(asked[request.rank]))
            return send_request(queries, address, request)

        GenerationStore._set = set_and_count
        PeerQueries._request = request_and_count
