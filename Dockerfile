# docker build -t mainstem .
# docker run -v mainstem:/data -p 127.0.0.1:9092:9092 -p 127.0.0.1:1883:1883 -p 127.0.0.1:8083:8083 \
#   -p 127.0.0.1:9404:9404 mainstem
FROM rust:1.95-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libclang-dev libssl-dev pkg-config python3 \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# RocksDB is compiled from source and linked statically: the image needs no RocksDB library.
ENV CARGO_TARGET_DIR=/target ROCKSDB_COMPILE=1
RUN cargo build --release --locked && strip /target/release/mainstem
RUN scripts/install-manual /staged /usr && cp LICENSE /staged/share/doc/mainstem \
    && python3 scripts/notices.py >/staged/share/doc/mainstem/THIRD-PARTY-NOTICES

FROM debian:bookworm-slim
# libstdc++ for RocksDB; OpenSSL for old devices; curl for the health check; the CAs for S3.
RUN apt-get update && apt-get install -y --no-install-recommends libstdc++6 libssl3 curl ca-certificates \
    && rm -rf /var/lib/apt/lists/* && groupadd --gid 10001 mainstem \
    && useradd --uid 10001 --gid 10001 --no-create-home --shell /usr/sbin/nologin mainstem \
    && mkdir /data /secrets && chown mainstem /data /secrets
COPY --from=build /target/release/mainstem /usr/local/bin/mainstem
COPY --from=build /staged/share /usr/share
# `make image` replaces this label if Cargo.toml names a repository.
LABEL org.opencontainers.image.documentation=file:///usr/share/doc/mainstem/docs/README.md
COPY config/mainstem.toml /etc/mainstem/mainstem.toml
# What Kafka clients are told to connect to; set it to a name that they can reach.
ENV MAINSTEM_KAFKA_ADVERTISE=127.0.0.1:9092
# By number, so that Kubernetes can tell that it is not root.
USER 10001:10001
VOLUME /data
# These listen only if configured: 8883 and 8084 for MQTT over TLS, and 9301 for the other nodes of a cluster.
EXPOSE 9092 1883 8083 9404 8883 8084 9301
STOPSIGNAL SIGTERM
HEALTHCHECK --start-period=10s CMD curl -fsS http://127.0.0.1:9404/readyz
# A container's listeners must be reachable from outside of it, which --insecure allows without
# security: publish the ports to trusted networks only. examples/cluster and deploy/helm run it secured.
ENTRYPOINT ["mainstem", "serve", "--config", "/etc/mainstem/mainstem.toml", "--data-dir", "/data", \
    "--insecure", "--kafka-listen", "0.0.0.0:9092", "--mqtt-listen", "0.0.0.0:1883", \
    "--mqtt-ws-listen", "0.0.0.0:8083", "--admin-listen", "0.0.0.0:9404"]
