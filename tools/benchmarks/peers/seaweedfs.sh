#!/usr/bin/env bash
# SeaweedFS on one machine: three masters (raft), three volume servers, replication 002 (three copies),
# one filer, FUSE-mounted.
#   seaweedfs.sh up|down MOUNT_DIR [STATE_DIR]
# DURABLE=1  the filer's metadata in etcd (peers/etcd.sh) instead of one unsynced leveldb, and `fsync` set for
#            all paths in filer.conf. Without it, no server syncs data or metadata.
# WITH_S3=1  an S3 gateway (access key and secret: `bench`) and no mount; juicefs.sh uses it
# PORT=      first of fourteen ports (default 19330); gRPC takes each of the first eight + 10000
. "$(dirname "$(realpath "$0")")/lib.sh"
need weed
peer_args "$@"
PORT=${PORT:-19330}
export -n PORT  # weed takes its options from the environment too
HERE=$(dirname "$(realpath "$0")")
at() { echo "127.0.0.1:$((PORT + $1))"; }  # 0 1 2 masters, 3 4 5 volume servers, 6 filer, 7 S3
MASTERS="$(at 0),$(at 1),$(at 2)"

# weed_bg NAME ARG...: `weed ARG...` in the background; it looks for its .toml files in its cwd
weed_bg() {
    local name=$1; shift
    (cd "$STATE" && HOME=$STATE exec setsid weed -logtostderr=true "$@") >"$STATE/$name.log" 2>&1 </dev/null &
    echo $! >"$STATE/$name.pid"
}
weed_shell() {
    (cd "$STATE" && HOME=$STATE weed -logtostderr=true shell -master="$MASTERS" -filer="$(at 6)" <<<"$1") \
        >>"$STATE/shell.log" 2>&1
}
# Three volume servers known to the master, and a write that got its three copies.
ready() { curl -sf --noproxy '*' "http://$(at 0)/dir/assign?replication=002" | grep -q '"fid"'; }

up() {
    local i
    need_ports "$PORT" 8
    for i in 0 1 2; do
        mkdir "$STATE/m$i"
        weed_bg m$i master -ip=127.0.0.1 -port=$((PORT + i)) -peers="$MASTERS" -mdir="$STATE/m$i" \
            -defaultReplication=002 -volumeSizeLimitMB=1024 -telemetry=false
    done
    for i in 1 2 3; do
        mkdir "$STATE/v$i"
        weed_bg v$i volume -ip=127.0.0.1 -port=$((PORT + 2 + i)) -master="$MASTERS" -dir="$STATE/v$i" \
            -max=100 -preStopSeconds=0
    done
    mkdir "$STATE/filer"
    if [ -n "${DURABLE:-}" ]; then
        local eps; eps=$(PORT=$((PORT + 8)) "$HERE/etcd.sh" up "$STATE/etcd")
        printf '[etcd]\nenabled = true\nservers = "%s"\ntimeout = "5s"\n' "$eps" >"$STATE/filer.toml"
    fi
    until_ok 60 ready
    weed_bg filer filer -ip=127.0.0.1 -port=$((PORT + 6)) -master="$MASTERS" -defaultStoreDir="$STATE/filer" \
        -defaultReplicaPlacement=002 -localSocket="$STATE/filer.sock"
    until_ok 30 curl -sf --noproxy '*' "http://$(at 6)/"
    [ -z "${DURABLE:-}" ] || weed_shell 'fs.configure -locationPrefix=/ -replication=002 -fsync -apply'
    if [ -n "${WITH_S3:-}" ]; then
        echo '{"identities": [{"name": "bench", "actions": ["Admin"],
            "credentials": [{"accessKey": "bench", "secretKey": "bench"}]}]}' >"$STATE/s3.json"
        weed_bg s3 s3 -ip.bind=127.0.0.1 -port=$((PORT + 7)) -filer="$(at 6)" -config="$STATE/s3.json" \
            -localSocket="$STATE/s3.sock" -port.iceberg=0 -port.lance=0
        until_ok 30 listening $((PORT + 7))
        return
    fi
    mkdir "$STATE/cache"
    weed_bg mount mount -filer="$(at 6)" -dir="$MNT" -cacheDir="$STATE/cache" \
        -localSocket="$STATE/mount.sock" -replication=002
    until_ok 30 mountpoint -q "$MNT"
    until_ok 30 touch "$MNT/.ready"
    rm "$MNT/.ready"
}

down() {
    local p
    unmount "$MNT"
    for p in mount s3 filer v1 v2 v3 m0 m1 m2; do stop_pidfile "$STATE/$p.pid"; done
    [ ! -d "$STATE/etcd" ] || KEEP=${KEEP:-} "$HERE/etcd.sh" down "$STATE/etcd"
    drop_state "$STATE"
}
"$CMD"
