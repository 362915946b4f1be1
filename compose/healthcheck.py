"""The image's health check: exits with 0 if the node at TIERCLUSTER_HTTP is ready.

Without that variable there is no port to ask, and a container that runs counts as healthy. This
does without urllib, which takes four times the CPU time, because it runs every two seconds.
"""

import os
import socket
import sys

LOOPBACK_FOR_WILDCARD = {"0.0.0.0": "127.0.0.1", "*": "127.0.0.1", "::": "::1"}

address = os.environ.get("TIERCLUSTER_HTTP", "").strip()
if address:
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    with socket.create_connection((LOOPBACK_FOR_WILDCARD.get(host, host), int(port)), 4) as node:
        node.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
        sys.exit(0 if b" 200 " in node.recv(99) else "the node is not ready")
