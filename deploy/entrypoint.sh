#!/bin/sh
# Gives `coord server` the defaults of the image. They cannot be ETCD_… variables: as in etcd, a flag whose variable is
# also set is an error. They come before the user's flags, because the last of two flags wins.

# Prints the URLs on which the server listens for clients, with loopback in place of a wildcard address.
local_client_urls() {
    urls=$ETCD_LISTEN_CLIENT_URLS
    while [ $# -gt 0 ]; do
        case $1 in
            --listen-client-urls=* | -listen-client-urls=*) urls=${1#*=} ;;
            --listen-client-urls | -listen-client-urls) urls=$2 ;;
        esac
        shift
    done
    echo "$urls" | sed -E 's#//(0\.0\.0\.0|\[::\]):#//127.0.0.1:#g'
}

if [ "$1" = server ]; then
    shift
    [ -n "$ETCD_DATA_DIR" ] || set -- --data-dir=/var/lib/coord/data "$@"
    [ -n "$ETCD_LISTEN_CLIENT_URLS" ] || set -- --listen-client-urls=http://0.0.0.0:2379 "$@"
    [ -n "$ETCD_ADVERTISE_CLIENT_URLS" ] || set -- --advertise-client-urls="$(local_client_urls "$@")" "$@"
    # The health check has a port of its own, so that it also works if clients need TLS.
    [ -n "$ETCD_LISTEN_METRICS_URLS" ] || set -- --listen-metrics-urls=http://0.0.0.0:2381 "$@"
    # Web pages are refused: they can reach a port that is published on localhost.
    [ -n "$ETCD_CORS" ] || set -- --cors=none "$@"
    set -- server "$@"
fi
exec coord "$@"
