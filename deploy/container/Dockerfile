# An image with `rewind-node` and `rewind`. In the root of a clone, with docker, podman or buildah:
#
#     docker build --file deploy/container/Dockerfile --tag rewind .
#
# A container wants REWIND_NAME, REWIND_SEEDS, the cluster's key as /etc/rewind/cluster.key, and a volume at
# /var/lib/rewind that user 10001 may write to. compose.yaml, beside this file, starts three.

FROM debian:12-slim AS python
RUN apt-get update -q \
    && apt-get install -q -y --no-install-recommends python3 \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/*

# The compiler and pip stay behind in this stage.
FROM python AS build
RUN apt-get update -q \
    && apt-get install -q -y --no-install-recommends gcc libc6-dev libpython3-dev python3-pip
WORKDIR /source
COPY .gitignore LICENSE README.md pyproject.toml ./
COPY cluster cluster
COPY client client
COPY node node
RUN python3 -m venv --without-pip /opt/rewind \
    && REWIND_BUILD_NATIVE=1 pip --python /opt/rewind/bin/python install --no-cache-dir ".[node]"

FROM python
# A new volume gets the owner of the folder that it is mounted on.
RUN useradd --uid 10001 --user-group --home-dir /tmp --shell /usr/sbin/nologin rewind \
    && install -d -o rewind -g rewind -m 700 /var/lib/rewind /etc/rewind
COPY --from=build /opt/rewind /opt/rewind
# The data lies a folder below the volume's root, which may belong to root and hold a lost+found.
# 0.0.0.0 takes IPv4 only. Where there is only IPv6, set the three addresses to [::]:7070 and so on, which take both.
ENV PATH=/opt/rewind/bin:/usr/sbin:/usr/bin \
    PYTHONFAULTHANDLER=1 \
    REWIND_DATA_DIR=/var/lib/rewind/data \
    REWIND_KEY=/etc/rewind/cluster.key \
    REWIND_LISTEN=0.0.0.0:7070 \
    REWIND_PEER_LISTEN=0.0.0.0:7071 \
    REWIND_HTTP_LISTEN=0.0.0.0:7072
# By number, so that Kubernetes can tell that it is not root.
USER 10001:10001
WORKDIR /tmp
EXPOSE 7070 7071 7072
CMD ["rewind-node", "run"]
