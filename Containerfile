# The image of a member or a client, made from the newest package in the build's context (docs/containers.md):
#
#   tools/package && podman build -t aspenfs -f Containerfile dist
#
# BASE must be the Debian release on which the package was built. The package brings its own Python.
ARG BASE=docker.io/library/debian:12-slim
FROM $BASE
RUN --mount=type=bind,target=/packages \
    apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        ca-certificates git "$(ls -v /packages/aspenfs_*.deb | tail -n 1)" \
    && apt-get clean && rm -rf /var/lib/apt/lists/*
EXPOSE 7420
ENTRYPOINT ["aspen"]
CMD ["serve", "/srv/aspen/mnt"]
