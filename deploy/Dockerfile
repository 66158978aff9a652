# The daemon in a container, for hosts on which everything runs in Docker: see docs/start/install.md. "make image" builds it.
ARG BASE=debian:12-slim

FROM ${BASE} AS package
# See deploy/package.sh and deploy/prepare-programs.sh.
ARG FORMATS=deb
ARG CONDA_FORGE
ENV COMPRESSION=1
WORKDIR /project
COPY . .
ENV PIP_CERT=/etc/ssl/certs/ca-certificates.crt
# For private mirrors. Secrets do not become part of an image.
RUN --mount=type=secret,id=pip.conf,target=/etc/pip.conf \
  --mount=type=secret,id=ca.crt,target=/usr/local/share/ca-certificates/mirror.crt \
  apt-get update && apt-get install --yes --no-install-recommends ca-certificates python3 \
  && update-ca-certificates && bash deploy/package.sh /package

FROM ${BASE}
RUN --mount=type=bind,from=package,source=/package,target=/package \
  apt-get update && apt-get install --yes --no-install-recommends /package/*.deb conmon crun tini iproute2 nftables iptables \
  && rm -r /var/lib/apt/lists/*
ENTRYPOINT ["swarm"]
CMD ["daemon"]
