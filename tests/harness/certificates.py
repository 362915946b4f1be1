"""Self-signed TLS certificates."""

from __future__ import annotations

import subprocess
from pathlib import Path


def certify(directory: Path, name: str, kind: str = "CN", names: str = "IP:127.0.0.1") -> None:
    """A certificate that is its own authority; ``name`` is a common name, or of another kind.
    ``names``: those that it is valid for, as openssl writes them."""
    files = ["-keyout", str(directory / "tls.key"), "-out", str(directory / "tls.crt")]
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-nodes", "-days", "2", "-subj", f"/{kind}={name}", *files]
    command += ["-addext", f"subjectAltName={names}"]
    subprocess.run(command, check=True, capture_output=True)
