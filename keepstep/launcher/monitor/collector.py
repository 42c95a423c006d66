"""`keepstep monitor` without `--join`: the collector, its HTTP server, and this host's prober."""

from __future__ import annotations

import contextlib
import fcntl
import socket
from collections.abc import Iterator

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, WebSocketRoute

from keepstep.agent.workers.limits import raise_open_files
from keepstep.config.addresses import is_wildcard
from keepstep.config.monitor import CollectorOptions, ProberOptions
from keepstep.controller.api import net
from keepstep.controller.api.app import RequireToken, error_response
from keepstep.controller.api.bodies import JsonResponse
from keepstep.controller.api.server import Server, bind
from keepstep.controller.metrics import CONTENT_TYPE
from keepstep.controller.net_metrics import NetMetrics
from keepstep.errors import UsageError, in_short
from keepstep.launcher.monitor.enrolment import Enrolment
from keepstep.launcher.monitor.lifetime import LogLine, run_until_stopped
from keepstep.launcher.monitor.prober import make_prober
from keepstep.launcher.monitor.protocol import JOB_NAME, PATH
from keepstep.ledger.rundir import RunDirectory, new_token
from keepstep.monitor.network.service import CollectorService
from keepstep.system import private_files
from keepstep.system.paths import exists
from keepstep.wire.transport.auth import read_token


def run_collector(own: ProberOptions, options: CollectorOptions) -> None:
    """Collect until stopped. Raises UsageError only before anything has been started."""
    raise_open_files()
    with bind(options.bind.host, options.bind.port) as sock:
        run_until_stopped(lambda log_line: _serve(own, options, sock, log_line))


async def _serve(
    own: ProberOptions, options: CollectorOptions, sock: socket.socket, log_line: LogLine
) -> None:
    address = sock.getsockname()[0]
    if is_wildcard(address) and own.selection is None:
        raise UsageError(
            f"--bind {options.bind} does not determine this host's address: add --net-address ADDR"
        )
    token = own.trust.token or new_token()
    run_dir = RunDirectory(options.run_dir)
    prober = make_prober(own, address, token, log_line)
    enrolment = Enrolment(token, own.host, log_line)
    metrics = NetMetrics()

    async def exchange(host: str, plan: bytes) -> bytes:
        return await (prober.exchange(plan) if host == own.host else enrolment.exchange(host, plan))

    service = CollectorService(
        exchange,
        enrolment.hosts,
        topology_path=options.topology_path,
        window_s=options.window_s,
        reference=own.host,
        on_window=metrics.update,
        log_line=log_line,
        save_to=run_dir.path / "net",
    )
    app = _build_app(service, enrolment, metrics)
    app.add_middleware(RequireToken, token=token, open_metrics=options.open_metrics)
    name = options.bind.host if not is_wildcard(options.bind.host) else None
    server = Server(app, sock, name=name, tls=own.trust.tls)
    with _claim(run_dir):
        run_dir.publish_address(
            server.url, JOB_NAME, token, read_token(token), own.trust.tls, named=bool(name)
        )
        server.start()
        log_line(f"monitor: collecting at {server.url} as {own.host}, run directory {run_dir}", "info")
        log_line(f"see the results with: keepstep net diagnose --run {run_dir}", "info")
        try:
            await service.run()
        finally:
            enrolment.stopping = True
            await server.stop()
            await prober.close()


def _build_app(service: CollectorService, enrolment: Enrolment, metrics: NetMetrics) -> Starlette:
    async def job(request: Request) -> Response:
        return JsonResponse({"job": JOB_NAME})

    async def scrape(request: Request) -> Response:
        return Response(metrics.text(), headers={"Content-Type": CONTENT_TYPE})

    return Starlette(
        routes=[
            Route("/api/job", job),
            Route("/metrics", scrape),
            *net.routes(service),
            WebSocketRoute(PATH, enrolment.serve),
        ],
        exception_handlers={HTTPException: error_response},
    )


@contextlib.contextmanager
def _claim(run_dir: RunDirectory) -> Iterator[None]:
    """Reserve the run directory, and withdraw the address afterwards. Raises UsageError."""
    with contextlib.ExitStack() as stack:
        try:
            if exists(run_dir.ledger) or run_dir.is_agent_only:
                raise UsageError(f"{run_dir} is the run directory of a job: choose another --log-dir")
            run_dir.make_root()
            private_files.make_directory(run_dir.path / "net")
            lock = stack.enter_context(open(run_dir.path / "net" / ".lock", "w", opener=private_files.opener))
        except OSError as error:
            raise run_dir.unwritable(in_short(error)) from None
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(f"another monitor is using {run_dir}: choose another --log-dir") from None
        except OSError:
            pass  # some network file systems have no locks
        stack.callback(run_dir.withdraw_address)
        yield
