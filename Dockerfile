# The image for nodes, edges, the container tracker and the Kubernetes sync.
# Build it from a checkout or an unpacked source distribution:
#
#     docker build --tag discovery .
#
# BASE is any image with a shell, pip and Python 3.15 or newer as python3. To use another package index or a directory
# of wheels, configure it in that image's /etc/pip.conf. See docs/deploy/docker.md.
ARG BASE=python:3.15-slim

FROM ${BASE} AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
COPY requirements/image.txt requirements/run.txt /build/
# Every download is verified by hash. --no-build-isolation keeps packages from fetching their own build tools.
RUN python3 -m pip install --quiet --no-deps --no-compile --require-hashes -r /build/image.txt \
 && python3 -m pip wheel --quiet --no-deps --no-build-isolation --require-hashes -r /build/run.txt -w /build/wheels
# Build the sdist and then the wheel from it, as for a release.
COPY . /build/source
RUN python3 -m build --no-isolation --outdir /build/dist /build/source >/build/log || { cat /build/log; exit 1; } \
 && python3 -m venv --without-pip /opt/discovery \
 && python3 -m pip --python /opt/discovery/bin/python install --quiet --no-index --no-deps \
        /build/wheels/*.whl /build/dist/*.whl

FROM ${BASE}
# The official images have no bytecode for the standard library, so every health check would compile it again.
RUN python3 -m compileall -q -x '/(tests?|idlelib|lib2to3|tkinter|turtledemo|pydoc_data|(site|dist)-packages)/' \
        "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
COPY --from=build /opt/discovery /opt/discovery
RUN mkdir -p /var/lib/discovery && chown 65532:65532 /var/lib/discovery && chmod 0700 /var/lib/discovery
# The feed socket goes in /dev/shm, which every container has, so the root file system can be read-only.
ENV PATH=/opt/discovery/bin:/usr/local/bin:/usr/bin:/bin \
    STATE_DIRECTORY=/var/lib/discovery \
    RUNTIME_DIRECTORY=/dev/shm \
    PYTHONSAFEPATH=1 PYTHONDONTWRITEBYTECODE=1
USER 65532:65532
WORKDIR /var/lib/discovery
VOLUME /var/lib/discovery
EXPOSE 53/udp 53/tcp 8300/tcp 8500/tcp
STOPSIGNAL SIGTERM
# Check the liveness of whichever command runs. A node that waits for its peers must not be restarted.
# The check gives up on its request after 4 s. The rest of the timeout is for starting Python on a busy host.
HEALTHCHECK --interval=10s --timeout=30s --start-period=60s CMD ["discovery", "health", "--container"]
ENTRYPOINT ["discovery"]
CMD ["serve"]
