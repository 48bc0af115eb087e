# Murmuration in containers (docs/training/containers.md):
#   docker build -t murmuration .                          learns; torch for CPUs
#   docker build -t murmuration --build-arg TORCH=cu132 .  torch for NVIDIA's GPUs
#   docker build -t murmuration:relay --target relay .     connects and relays: no torch
# Without PyPI or a registry: name a base image with Python, venv, iproute2 and nftables (BASE), an image that is a folder
# of wheels (WHEELS), and PIP_NO_INDEX=1. Or another index: PIP_INDEX_URL.
#
# Further build arguments:
#   EXTRAS    optional parts, separated by commas: tables (the default), formats, pretrained, privacy
#   PACKAGES  packages that your Python file or script imports. A job waits until the image has its requirements.
#   TORCH     the build of torch, by its name in torch's index
#
# An image runs as any user, also with a read-only root and without capabilities. The image with torch has g++ for
# torch.compile. With PIP_NO_INDEX=1, it has g++ only if BASE has it.
ARG BASE=python:3.14-slim
ARG WHEELS=scratch

FROM ${WHEELS} AS wheels
# Docker without BuildKit rejects an empty stage.
COPY LICENSE /

# What the program needs, before the program itself: it changes seldom, and is taken from the cache then.
FROM ${BASE} AS needs-of-relay
ARG PIP_INDEX_URL
ARG PIP_NO_INDEX
ENV PIP_FIND_LINKS=/wheels PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
# miniupnpc has no wheel.
RUN [ -n "$PIP_NO_INDEX" ] || { apt-get update -q && apt-get install -yq --no-install-recommends gcc libc6-dev make; }
COPY --from=wheels / /wheels
WORKDIR /source
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY deploy/bundle.py deploy/install.py deploy/
COPY peer/release.py peer/
COPY peer/train/hardware/drivers.py peer/train/hardware/
RUN mkdir murmuration topology aggregation netsim examples && python3 -m venv /opt/murmuration
RUN /opt/murmuration/bin/pip install --no-compile --constraint constraints.txt .

FROM needs-of-relay AS built-relay
ARG PIP_INDEX_URL
ARG PIP_NO_INDEX
COPY . .
RUN /opt/murmuration/bin/pip install --no-deps --force-reinstall .

FROM ${BASE} AS runtime
# `ip` and `nft` are for the containers that are the network between emulated devices.
RUN { command -v ip && command -v nft; } \
    || { apt-get update -q && apt-get install -yq --no-install-recommends iproute2 nftables && rm -rf /var/lib/apt/lists/*; }
RUN useradd --uid 1000 --home-dir /var/lib/murmuration murmuration \
    && install -d -o murmuration -g murmuration /var/lib/murmuration /swarm
ENV PATH=/opt/murmuration/bin:$PATH HOME=/var/lib/murmuration PYTHONUNBUFFERED=1
USER murmuration
WORKDIR /var/lib/murmuration
VOLUME /var/lib/murmuration
EXPOSE 4001/tcp 4001/udp
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["murmuration", "status", "--json"]
ENTRYPOINT ["murmuration"]
CMD ["run"]

FROM runtime AS relay
COPY --from=built-relay /opt/murmuration /opt/murmuration

# Docker without BuildKit builds all stages before its target, so those with torch come after the relay.
FROM needs-of-relay AS needs-of-trainer
ARG PIP_INDEX_URL
ARG PIP_NO_INDEX
ARG TORCH=cpu
ARG EXTRAS=tables
ARG PACKAGES=
RUN TORCH_INDEX="https://download.pytorch.org/whl/$TORCH" \
    /opt/murmuration/bin/python deploy/install.py "$EXTRAS" --strict $PACKAGES

FROM needs-of-trainer AS built-trainer
ARG PIP_INDEX_URL
ARG PIP_NO_INDEX
COPY . .
RUN /opt/murmuration/bin/pip install --no-deps --force-reinstall .

# Otherwise each container would compile the C code of mixing. An offline base may lack a compiler.
RUN /opt/murmuration/bin/python -I -c "from peer.system.native import MIXING; MIXING.compiled()" \
    || [ -n "$PIP_NO_INDEX" ]

FROM runtime AS trainer
ARG PIP_NO_INDEX
# torch.compile needs g++, and Triton needs gcc.
USER 0
RUN [ -n "$PIP_NO_INDEX" ] || command -v g++ \
    || { apt-get update -q && apt-get install -yq --no-install-recommends g++ && rm -rf /var/lib/apt/lists/*; }
USER murmuration
COPY --from=built-trainer /opt/murmuration /opt/murmuration
