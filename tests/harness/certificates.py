"""Self-signed TLS certificates."""

from __future__ import annotations

import subprocess
from pathlib import Path


def certify(directory: Path, name: str, kind: str = "CN") -> None:
    """A certificate that is its own authority; ``name`` is a common name, or of another kind."""
    files = ["-keyout", str(directory / "tls.key"), "-out", str(directory / "tls.crt")]
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-nodes", "-days", "2", "-subj", f"/{kind}={name}", *files]
    command += ["-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run(command, check=True, capture_output=True)
