# docker build --tag oncekey .                  a development server
# docker build --tag oncekey --target node .    a node of a real cluster
#
# docs/operate/install.md says how to run them.

# The base has the C library, time zones and public CAs, and no shell. Its glibc must be at least
# as new as the one that the program was built with.
ARG BASE=gcr.io/distroless/cc-debian12
ARG RUST=docker.io/library/rust:1-bookworm

FROM ${RUST} AS source
WORKDIR /source
COPY . .
RUN cargo build --release --locked -p oncekey-cli --features full \
  && mkdir -p /out/data /out/licenses \
  && cp target/release/oncekey /out \
  && cp LICENSE-* /out/licenses \
  && rm -r target

FROM ${BASE} AS node
COPY --from=source /out/oncekey /usr/bin/oncekey
COPY --from=source /out/licenses /usr/share/doc/oncekey
# A new volume gets the owner of this folder.
COPY --from=source --chown=10001:10001 /out/data /var/lib/oncekey
USER 10001:10001
VOLUME /var/lib/oncekey
# For clients, operators and other nodes.
EXPOSE 8080 9080 7080
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 \
  CMD ["/usr/bin/oncekey", "health", "--config", "/etc/oncekey/node.toml"]
ENTRYPOINT ["/usr/bin/oncekey"]
CMD ["serve", "--config", "/etc/oncekey/node.toml"]

FROM node AS development
WORKDIR /var/lib/oncekey
# Unlike a flag in CMD, this stays when `docker run` names a command, such as `dev --open`.
ENV ONCEKEY_DEV_LISTEN=0.0.0.0:8080
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 \
  CMD ["/usr/bin/oncekey", "health", "--config", "oncekey-data/node-1/node.toml"]
CMD ["dev"]
