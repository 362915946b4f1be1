# One node, or any other tiercluster command. Build from the repository's root:
#   docker build -f compose/Dockerfile -t tiercluster .
# BASE is any image with Python 3.14 or newer and pip; PIP_FLAGS are for a build without network,
# on a base that has the dependencies: "--no-index --no-deps --no-build-isolation" (and
# "--break-system-packages" on one of a distribution).
ARG BASE=python:3.15-slim
FROM ${BASE}
ARG PIP_FLAGS=""
COPY pyproject.toml README.md LICENSE /src/
COPY tiercluster /src/tiercluster
RUN python3 -m pip install --no-cache-dir ${PIP_FLAGS} /src \
    && python3 -c "import os; [(os.makedirs(d), os.chown(d, 10001, 10001)) for d in ('/data', '/credentials')]"
USER 10001:10001
ENV PYTHONUNBUFFERED=1 TIERCLUSTER_DATA=/data
VOLUME ["/data"]
EXPOSE 7601 7701 7801 7901
COPY compose/healthcheck.py /usr/local/lib/tiercluster-healthcheck.py
HEALTHCHECK --interval=2s --timeout=5s --start-period=30s --retries=5 \
    CMD ["python3", "-IS", "/usr/local/lib/tiercluster-healthcheck.py"]
ENTRYPOINT ["tiercluster"]
CMD ["start"]
