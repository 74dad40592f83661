#!/usr/bin/env bash
# GlusterFS on one machine: replica 3 over three brick directories, FUSE-mounted.
#   gluster.sh up|down MOUNT_DIR [STATE_DIR]
# TUNED=1  turns on the shipped 'metadata-cache' option group (600 s caches). Not 'nl-cache': with it
#          10.3 answers ENOENT for a file that exists, once its dentry has been dropped.
# It runs in a network namespace of its own: bricks look for glusterd on port 24007 only.
. "$(dirname "$(realpath "$0")")/lib.sh"
need glusterd gluster glusterfs nsenter ip
peer_args "$@"
g() { in_ns gluster --mode=script --glusterd-sock="$STATE/run/glusterd.sock" "$@"; }

up() {
    netns_up
    mkdir -p "$STATE"/{work,run,log,b1,b2,b3}
    cat >"$STATE/glusterd.vol" <<END
volume management
    type mgmt/glusterd
    option working-directory $STATE/work
    option run-directory $STATE/run
    option logging-directory $STATE/log
    option glusterd-sockfile $STATE/run/glusterd.sock
    option transport-type socket
    option transport.socket.listen-port 24007
    option ping-timeout 0
    option event-threads 1
end-volume
END
    in_ns glusterd -f "$STATE/glusterd.vol" -p "$STATE/run/glusterd.pid" -l "$STATE/log/glusterd.log"
    until_ok 20 g volume list
    g volume create bench replica 3 "$IP:$STATE"/b{1,2,3} force
    if [ -n "${TUNED:-}" ]; then
        for kv in features.cache-invalidation:on features.cache-invalidation-timeout:600 \
            performance.stat-prefetch:on performance.cache-invalidation:on \
            performance.md-cache-timeout:600; do
            g volume set bench "${kv%:*}" "${kv#*:}"
        done
    fi
    g volume start bench
    in_ns glusterfs --volfile-server=$IP --volfile-id=bench \
        --log-file="$STATE/log/client.log" --pid-file="$STATE/run/client.pid" "$MNT"
    until_ok 20 mountpoint -q "$MNT"
    until_ok 20 touch "$MNT/.ready"
    rm "$MNT/.ready"
}

down() {
    unmount "$MNT"
    stop_pidfile "$STATE/run/client.pid"
    if [ -S "$STATE/run/glusterd.sock" ]; then g volume stop bench force || true; fi
    stop_pidfile "$STATE/run/glusterd.pid"
    local f
    find "$STATE" -name '*.pid' 2>/dev/null | while read -r f; do stop_pidfile "$f"; done
    netns_down
    drop_state "$STATE"
}
"$CMD"
