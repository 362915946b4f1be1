"""Self-signed TLS certificates."""

from __future__ import annotations

import subprocess
from pathlib import Path


def certify(directory: Path, name: str, kind: str = "CN", names: str = "IP:127.0.0.1") -> None:
    """Write a self-signed certificate and its key to ``directory``.

    The subject is ``name``, in the field ``kind``. The certificate is valid for ``names``, in
    openssl's notation.
    """
    files = ["-keyout", str(directory / "tls.key"), "-out", str(directory / "tls.crt")]
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-nodes", "-days", "2", "-subj", f"/{kind}={name}", *files]
    command += ["-addext", f"subjectAltName={names}"]
    subprocess.run(command, check=True, capture_output=True)
