# Image with the server and the CLI. Build it from the repository root:
#
#   docker build --tag kvorum:0.10 --file deploy/Dockerfile .

ARG PYTHON=3.14

FROM python:${PYTHON}-slim AS wheel
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev
WORKDIR /source
COPY . .
# For an interpreted build, pass --build-arg KVORUM_COMPILE=0.
ARG KVORUM_COMPILE=required
RUN pip wheel --no-deps --wheel-dir /wheels .

FROM python:${PYTHON}-slim AS installed
COPY requirements/dev.txt /versions.txt
COPY --from=wheel /wheels /wheels
RUN python -m venv --without-pip /opt/kvorum \
    && pip --python /opt/kvorum/bin/python install --no-cache-dir --constraint /versions.txt \
        "$(echo /wheels/kvorum-*.whl)[server,s3,dotenv]"

FROM python:${PYTHON}-slim
RUN groupadd --system --gid 10001 kvorum \
    && useradd --system --uid 10001 --gid kvorum --home-dir /var/lib/kvorum --create-home kvorum
COPY --from=installed /opt/kvorum /opt/kvorum
# A node on this address needs a TLS certificate, or the option --insecure.
ENV PATH=/opt/kvorum/bin:$PATH \
    KVORUM_DATA=/var/lib/kvorum/data \
    KVORUM_LISTEN=0.0.0.0:7400
USER 10001:10001
WORKDIR /var/lib/kvorum
VOLUME /var/lib/kvorum
EXPOSE 7400
# The health check uses TLS if KVORUM_TLS_CA is set.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "-c", "\
import os, ssl; from http.client import HTTPConnection, HTTPSConnection; \
tls = 'KVORUM_TLS_CA' in os.environ; \
options = {'context': ssl._create_unverified_context()} if tls else {}; \
node = (HTTPSConnection if tls else HTTPConnection)('127.0.0.1', 7400, timeout=4, **options); \
node.request('GET', '/readyz'); \
raise SystemExit(node.getresponse().status != 200)"]
ENTRYPOINT ["kvorum-server"]
