#!/usr/bin/env bash
# Three etcd members on loopback, each with its own data directory; fsync is on (etcd's default).
#   etcd.sh up|down STATE_DIR     prints the client endpoints
# PORT=  first of six ports (default 12379)     MEMBERS=  1 for a single member
# TLS=   serve clients with $TLS.crt and $TLS.key, which are for localhost; the members then use TLS too
. "$(dirname "$(realpath "$0")")/lib.sh"
need etcd etcdctl
peer_args "${1:-}" "${2:-}" "${2:-}"
PORT=${PORT:-12379} NUMBERS=$(seq 0 $((${MEMBERS:-3} - 1)))
client() { echo "127.0.0.1:$((PORT + 2 * $1))"; }
peer() { echo "127.0.0.1:$((PORT + 2 * $1 + 1))"; }

up() {
    local i all= eps= scheme=http${TLS:+s} tls=()
    if [ -n "${TLS:-}" ]; then
        tls=(--cert-file "$TLS.crt" --key-file "$TLS.key" --peer-auto-tls)
        export ETCDCTL_CACERT=$TLS.crt
    fi
    need_ports "$PORT" 6
    for i in $NUMBERS; do all+=${all:+,}n$i=$scheme://$(peer $i) eps+=${eps:+,}$(client $i); done
    for i in $NUMBERS; do
        setsid etcd --name n$i --data-dir "$STATE/n$i" --logger zap --log-level warn "${tls[@]}" \
            --listen-client-urls "$scheme://$(client $i)" --advertise-client-urls "$scheme://$(client $i)" \
            --listen-peer-urls "$scheme://$(peer $i)" --initial-advertise-peer-urls "$scheme://$(peer $i)" \
            --initial-cluster "$all" --initial-cluster-state new >"$STATE/n$i.log" 2>&1 </dev/null &
        echo $! >"$STATE/n$i.pid"
    done
    ETCDCTL_API=3 until_ok 30 etcdctl --endpoints "${eps//127.0.0.1/$scheme://localhost}" endpoint health
    echo "$eps"
}

down() {
    local i
    for i in $NUMBERS; do stop_pidfile "$STATE/n$i.pid"; done
    drop_state "$STATE"
}
"$CMD"
