# An image with `rewind-node` and `rewind`. In the root of a clone, with docker, podman or buildah:
#
#     docker build --file deploy/container/Dockerfile --tag rewind .
#
# A container needs REWIND_NAME, REWIND_SEEDS, the cluster key at /etc/rewind/cluster.key, and a volume at
# /var/lib/rewind that user 10001 may write to. compose.yaml, beside this file, starts three nodes.
#
# The image has the native module and the extras `backup` and `gateway`. It listens on IPv4. For IPv6, set REWIND_LISTEN,
# REWIND_PEER_LISTEN and REWIND_HTTP_LISTEN to [::]:7070, [::]:7071 and [::]:7072.

# A build stage keeps the compiler out of the final image.
FROM python:3.15-slim AS build
RUN apt-get update -q \
    && apt-get install -q -y --no-install-recommends gcc libc6-dev
WORKDIR /source
COPY .gitignore LICENSE README.md constraints.txt pyproject.toml ./
COPY cluster cluster
COPY client client
COPY node node
RUN python3 -m venv --without-pip /opt/rewind \
    && REWIND_BUILD_NATIVE=1 pip --python /opt/rewind/bin/python install --no-cache-dir \
        --constraint constraints.txt ".[node,backup,gateway]"
# zstandard has a second copy of its library, of 12 MB, which only PyPy loads.
RUN rm -f /opt/rewind/lib/python3*/site-packages/zstandard/_cffi.*.so

FROM python:3.15-slim
# The base has no bytecode and the node's user cannot write any, so each start and probe would compile it again.
RUN python3 -m compileall -qq -j 0 "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
# A new volume inherits the owner of its mount point.
RUN useradd --uid 10001 --user-group --home-dir /tmp --shell /usr/sbin/nologin rewind \
    && install -d -o rewind -g rewind -m 700 /var/lib/rewind /etc/rewind
COPY --from=build /opt/rewind /opt/rewind
# The data is in a subdirectory, because the volume's root may be owned by root and contain lost+found.
# 0.0.0.0 is IPv4 only. On an IPv6-only network, set the three addresses to [::]:7070 and so on, which accept both.
ENV PATH=/opt/rewind/bin:/usr/sbin:/usr/bin \
    PYTHONFAULTHANDLER=1 \
    REWIND_DATA_DIR=/var/lib/rewind/data \
    REWIND_KEY=/etc/rewind/cluster.key \
    REWIND_LISTEN=0.0.0.0:7070 \
    REWIND_PEER_LISTEN=0.0.0.0:7071 \
    REWIND_HTTP_LISTEN=0.0.0.0:7072
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
WORKDIR /tmp
EXPOSE 7070 7071 7072 7073
CMD ["rewind-node", "run"]
