"""Test certificates, created with the openssl command."""

from __future__ import annotations

import datetime
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from keepstep.wire.transport.tls import TlsFiles
from tests.support.needs import skip_or_fail

_CONFIG = """
[ca]
default_ca = own
[own]
database = {folder}/index.txt
new_certs_dir = {folder}
serial = {folder}/serial
certificate = {folder}/ca.pem
private_key = {folder}/ca.key
default_md = sha256
policy = any
copy_extensions = copy
unique_subject = no
[any]
commonName = supplied
"""
# Elliptic-curve keys take only milliseconds to generate.
_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


class Authority:
    """A certificate authority in its own directory. Python 3.13's default context requires `has_key_usage`."""

    def __init__(self, folder: Path, name: str = "test authority", *, has_key_usage: bool = False) -> None:
        if shutil.which("openssl") is None:
            skip_or_fail("openssl", "certificates need the openssl command")
        folder.mkdir(parents=True)
        self.folder, self.certificate = folder, folder / "ca.pem"
        (folder / "index.txt").touch()
        (folder / "serial").write_text("01\n")
        (folder / "ca.cnf").write_text(_CONFIG.format(folder=folder))
        files = ("-keyout", "ca.key", "-out", "ca.pem")
        extensions = ("-addext", "keyUsage=critical,keyCertSign") if has_key_usage else ()
        self._openssl("req", "-x509", *_KEY, *files, "-days", "2", "-subj", f"/CN={name}", *extensions)

    def issue(
        self, name: str, hosts: Sequence[str] = ("127.0.0.1", "localhost"), *, expired: bool = False
    ) -> TlsFiles:
        """Issue a certificate and key for these host names or addresses."""
        kinds = [
            f"{'IP' if host.replace('.', '').isdigit() or ':' in host else 'DNS'}:{host}" for host in hosts
        ]
        alternatives = f"subjectAltName={','.join(kinds)}"
        self._openssl(
            "req",
            "-new",
            *_KEY,
            "-keyout",
            f"{name}.key",
            "-out",
            f"{name}.csr",
            "-subj",
            f"/CN={name}",
            "-addext",
            alternatives,
        )
        now = datetime.datetime.now(datetime.UTC)
        begin, end = (-3, -1) if expired else (-1, 2)
        dates = [f"{now + datetime.timedelta(days=days):%y%m%d%H%M%SZ}" for days in (begin, end)]
        self._openssl(
            "ca",
            "-batch",
            "-config",
            "ca.cnf",
            "-in",
            f"{name}.csr",
            "-out",
            f"{name}.pem",
            "-notext",
            "-startdate",
            dates[0],
            "-enddate",
            dates[1],
        )
        folder = self.folder
        return TlsFiles(
            cert=str(folder / f"{name}.pem"), key=str(folder / f"{name}.key"), ca=str(self.certificate)
        )

    def _openssl(self, *args: str) -> None:
        done = subprocess.run(["openssl", *args], cwd=self.folder, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
