#!/usr/bin/env bash
# Three NATS servers with JetStream on loopback, file storage, every write fsynced (sync_interval: always;
# its default is every two minutes).
#   nats.sh up|down STATE_DIR     prints the client URLs
# PORT=  first of nine ports (default 14222)     SYNC=  another sync_interval, or `default` (before 2.10)
. "$(dirname "$(realpath "$0")")/lib.sh"
need nats-server curl
peer_args "${1:-}" "${2:-}" "${2:-}"
PORT=${PORT:-14222}
port() { echo $((PORT + 3 * $1 + $2)); }  # server, 0 client 1 route 2 monitoring
# A JetStream meta leader is elected once every server is healthy.
healthy() {
    local i
    for i in 0 1 2; do curl -sf --noproxy '*' "http://127.0.0.1:$(port $i 2)/healthz" || return 1; done
}

up() {
    local i sync="sync_interval: ${SYNC:-always},"
    [ "${SYNC:-}" != default ] || sync=
    need_ports "$PORT" 9
    for i in 0 1 2; do
        cat >"$STATE/n$i.conf" <<END
server_name: n$i
listen: 127.0.0.1:$(port $i 0)
http: 127.0.0.1:$(port $i 2)
jetstream { store_dir: "$STATE/n$i", $sync max_mem: 256M, max_file: 8G }
cluster {
  name: bench
  listen: 127.0.0.1:$(port $i 1)
  routes: [nats://127.0.0.1:$(port 0 1), nats://127.0.0.1:$(port 1 1), nats://127.0.0.1:$(port 2 1)]
}
END
        setsid nats-server -c "$STATE/n$i.conf" >"$STATE/n$i.log" 2>&1 </dev/null &
        echo $! >"$STATE/n$i.pid"
    done
    until_ok 30 healthy
    echo "nats://127.0.0.1:$(port 0 0),nats://127.0.0.1:$(port 1 0),nats://127.0.0.1:$(port 2 0)"
}

down() {
    local i
    for i in 0 1 2; do stop_pidfile "$STATE/n$i.pid"; done
    drop_state "$STATE"
}
"$CMD"
