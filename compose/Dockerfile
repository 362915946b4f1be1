# One node, or any other tiercluster command. Build from the repository's root:
#   docker build -f compose/Dockerfile -t tiercluster .
# BASE is any image with Python 3.11 or newer and pip; PIP_FLAGS are for a build without network,
# on a base that has the dependencies: "--no-index --no-deps --no-build-isolation" (and
# "--break-system-packages" on one of a distribution).
ARG BASE=python:3.12-slim
FROM ${BASE}
ARG PIP_FLAGS=""
COPY pyproject.toml README.md /src/
COPY tiercluster /src/tiercluster
RUN python3 -m pip install --no-cache-dir ${PIP_FLAGS} /src \
    && python3 -c "import os; [(os.makedirs(d), os.chown(d, 10001, 10001)) for d in ('/data', '/credentials')]"
USER 10001:10001
ENV PYTHONUNBUFFERED=1 TIERCLUSTER_DATA=/data
VOLUME ["/data"]
EXPOSE 7601 7701 7801 7901
# Without urllib: it takes four times the CPU, and this runs every two seconds.
HEALTHCHECK --interval=2s --timeout=5s --start-period=30s --retries=5 \
    CMD ["python3", "-IS", "-c", "import os, socket; s = socket.create_connection(('127.0.0.1', os.environ['TIERCLUSTER_HTTP'].rpartition(':')[2]), 4); s.sendall(b'GET /readyz HTTP/1.0\\r\\n\\r\\n'); assert b' 200 ' in s.recv(99)"]
ENTRYPOINT ["tiercluster"]
CMD ["start"]
