# The image of a node: one program and the libraries that it needs. `deploy/image.sh` builds it.
#
# The base has the C library, time zones and public CAs, and no shell. A release's program needs glibc 2.17, and
# another build needs the glibc of the machine that built it.
ARG BASE=gcr.io/distroless/cc-debian12
FROM ${BASE}

COPY oncekey /usr/bin/oncekey
COPY licenses /usr/share/doc/oncekey
# A new volume gets the owner of this folder.
COPY --chown=10001:10001 data /var/lib/oncekey

USER 10001:10001
VOLUME /var/lib/oncekey
# For clients, operators and other nodes.
EXPOSE 8080 9080 7080
HEALTHCHECK --interval=5s --timeout=3s --start-period=60s --retries=3 \
  CMD ["/usr/bin/oncekey", "health", "--config", "/etc/oncekey/node.toml"]
ENTRYPOINT ["/usr/bin/oncekey"]
CMD ["serve", "--config", "/etc/oncekey/node.toml"]
