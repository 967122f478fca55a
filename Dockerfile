# docker build -t mainstem .
# docs/start/install.md shows how to run the image.
ARG BUILD_IMAGE=rust:1.95-bookworm
ARG RUNTIME_IMAGE=debian:bookworm-slim

FROM $BUILD_IMAGE AS build
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev libssl-dev pkg-config python3 \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# RocksDB is compiled from source and linked statically: the image needs no RocksDB library.
RUN scripts/rocksdb --static
# The build context has no .git, so `make image` passes the commit for `mainstem --version`.
ARG BROKER_COMMIT
RUN scripts/cargo build --release --locked && strip -o /mainstem target/release/mainstem
RUN scripts/install-manual /staged /usr && cp LICENSE /staged/share/doc/mainstem \
    && python3 scripts/notices.py >/staged/share/doc/mainstem/THIRD-PARTY-NOTICES

FROM $RUNTIME_IMAGE
# libstdc++ for RocksDB; OpenSSL for old devices; curl for the health check; the CAs for S3; tini for commands as process 1.
RUN apt-get update && apt-get install -y --no-install-recommends libstdc++6 libssl3 curl ca-certificates tini \
    && rm -rf /var/lib/apt/lists/* && groupadd --gid 10001 mainstem \
    && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin mainstem \
    && mkdir /data /secrets && chown mainstem /data /secrets
COPY --from=build /mainstem /usr/local/bin/mainstem
COPY --from=build /staged/share /usr/share
# `make image` replaces this label if Cargo.toml names a repository.
LABEL org.opencontainers.image.documentation=file:///usr/share/doc/mainstem/docs/README.md
COPY config/mainstem.toml /etc/mainstem/mainstem.toml
# With this variable, a node advertises 127.0.0.1 to Kafka clients, unless it is given a name (config/src/image.rs).
ENV _MAINSTEM_IMAGE=1
# By number, so that Kubernetes can tell that it is not root.
USER 10001:10001
VOLUME /data
# These listen only if configured: 8883 and 8084 for MQTT over TLS, and 9301 for the other nodes of a cluster.
EXPOSE 9092 1883 8083 9404 8883 8084 9301
STOPSIGNAL SIGTERM
# The entrypoint writes the URL to that file. The request holds no secret, so any certificate will do.
HEALTHCHECK --start-period=10s CMD curl -fsS --insecure --noproxy '*' \
    "$(cat /dev/shm/mainstem-health 2>/dev/null || echo http://127.0.0.1:9404/readyz)"
# The container's arguments are a command such as `demo`, or flags of `serve`. Unless its file enables security, a node
# listens on all interfaces without a login: publish its ports to trusted networks only.
ENTRYPOINT ["mainstem", "container", "--config", "/etc/mainstem/mainstem.toml", "--data-dir", "/data", "--"]
