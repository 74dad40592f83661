#!/usr/bin/env bash
# JuiceFS on one machine: metadata in a three-member etcd (fsynced), data as S3 objects in SeaweedFS with
# three copies (seaweedfs.sh's servers, not fsynced), FUSE-mounted.
#   juicefs.sh up|down MOUNT_DIR [STATE_DIR]
# STORAGE=file  data in a plain local directory instead: one copy, an upper bound
# WRITEBACK=1   --writeback: fsync answers once the data is in the local cache, it is uploaded later
# DURABLE=1     passed on to seaweedfs.sh     MOUNT_OPTS=  more options of `juicefs mount`
# PORT=         first of 21 ports (default 19350); SeaweedFS adds 10000 to eight of them
. "$(dirname "$(realpath "$0")")/lib.sh"
need juicefs
peer_args "$@"
PORT=${PORT:-19350} STORAGE=${STORAGE:-s3}
HERE=$(dirname "$(realpath "$0")")

up() {
    local eps store
    eps=$(PORT=$((PORT + 14)) "$HERE/etcd.sh" up "$STATE/etcd")
    if [ "$STORAGE" = file ]; then
        store=(--storage file --bucket "$STATE/data/")
    else
        WITH_S3=1 PORT=$PORT "$HERE/seaweedfs.sh" up "$STATE/none" "$STATE/weed"
        store=(--storage s3 --bucket "http://127.0.0.1:$((PORT + 7))/jfs"
            --access-key bench --secret-key bench)
    fi
    echo "etcd://$eps/jfs" >"$STATE/meta"
    juicefs format --no-agent "$(cat "$STATE/meta")" jfs "${store[@]}" --trash-days 0 \
        >"$STATE/format.log" 2>&1 || die "$(tail -5 "$STATE/format.log")"
    # shellcheck disable=SC2086
    setsid juicefs mount "$(cat "$STATE/meta")" "$MNT" --no-agent --no-usage-report --no-syslog \
        --metrics "127.0.0.1:$((PORT + 20))" \
        --cache-dir "$STATE/cache" ${WRITEBACK:+--writeback} ${MOUNT_OPTS:-} \
        >"$STATE/mount.log" 2>&1 </dev/null &
    echo $! >"$STATE/mount.pid"
    until_ok 30 mountpoint -q "$MNT"
    until_ok 30 touch "$MNT/.ready"
    rm "$MNT/.ready"
}

down() {
    # What serves the mount is a child of what was started, and after a lazy unmount it outlives it.
    if [ -s "$STATE/mount.pid" ]; then pgrep -P "$(cat "$STATE/mount.pid")" >"$STATE/child.pid" || true; fi
    unmount "$MNT"
    stop_pidfile "$STATE/mount.pid"
    stop_pidfile "$STATE/child.pid"
    [ ! -d "$STATE/weed" ] || "$HERE/seaweedfs.sh" down "$STATE/none" "$STATE/weed"
    [ ! -d "$STATE/etcd" ] || "$HERE/etcd.sh" down "$STATE/etcd"
    drop_state "$STATE"
}
"$CMD"
