# From the root of the repository: docker build -f deploy/Dockerfile -t coord:3.0.0 .

FROM python:3.15-slim AS build
WORKDIR /src
COPY pyproject.toml setup.py README.md LICENSE ./
COPY coord coord
COPY recipes recipes
COPY integrations integrations
RUN python -m venv --without-pip /usr/local/coord \
    && python -m pip --python /usr/local/coord/bin/python install --no-cache-dir ".[discovery,tls,jwt,console]"

FROM python:3.15-slim
COPY --from=build /usr/local/coord /usr/local/coord
ENV PATH=/usr/local/coord/bin:$PATH
# The imports compile the standard library. On a read-only file system, every start would do that again.
RUN python -c "import coord.cli.main, coord.server.run.process, http.client" \
    && install -d -m 700 -o 65532 -g 65532 /var/lib/coord

COPY deploy/entrypoint.sh /usr/local/coord/entrypoint.sh
# COPY keeps the mode of the checkout, which may be private.
RUN chmod 644 /usr/local/coord/entrypoint.sh
ENV COORD_ENDPOINTS=http://127.0.0.1:2379
USER 65532:65532
VOLUME /var/lib/coord
EXPOSE 2379 2380 2381
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "-c", \
    "import http.client; c = http.client.HTTPConnection('127.0.0.1', 2381, timeout=4); \
    c.request('GET', '/readyz'); raise SystemExit(c.getresponse().status != 200)"]
ENTRYPOINT ["sh", "/usr/local/coord/entrypoint.sh"]
CMD ["server"]
