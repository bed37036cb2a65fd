# The herald container image; see docs/containers.md for usage. Requires BuildKit, the default since Docker 23.
#
#   docker build -t herald .                              with a shell and curl, for script checks
#   docker build -t herald --build-arg SYSTEM=bare .      only herald and the trusted CA certificates
#
# With `--build-arg FILES=prebuilt`, the files come from `packaging/image-files BINARY target/image` and
# nothing is compiled. Combined with SYSTEM=bare, the build pulls no base image.
ARG RUST=rust:1-bookworm
ARG DEBIAN=debian:bookworm-slim
ARG FILES=compiled
ARG SYSTEM=shell

FROM ${RUST} AS compiled
RUN apt-get update && apt-get install -y --no-install-recommends clang musl-tools bind9-dnsutils dnsperf curl python3
WORKDIR /source
COPY . .
RUN binary=$(packaging/build) && packaging/image-files "$binary" /image

FROM scratch AS prebuilt
COPY target/image /image

FROM ${FILES} AS files

FROM ${DEBIAN} AS shell
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*

FROM scratch AS bare
COPY --from=files /image/etc /etc

FROM ${SYSTEM}
LABEL org.opencontainers.image.title="herald" \
      org.opencontainers.image.description="DNS-first service discovery" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=files /image/usr /usr
# The UID and GID match the user in Consul's image, so existing Consul volumes can be mounted.
COPY --from=files --chown=100:1000 /image/consul /consul
USER 100:1000
VOLUME /consul/data /consul/config
EXPOSE 8300 8301 8301/udp 8302 8302/udp 8500 8600 8600/udp
# The health check and `docker exec` find the agent through this file, wherever it listens.
ENV HERALD_HTTP_ADDR_FILE=/dev/shm/herald-http-addr
HEALTHCHECK --interval=5s --timeout=3s --start-period=30s CMD ["herald", "info"]
ENTRYPOINT ["herald", "container", "--"]
