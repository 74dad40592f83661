#!/usr/bin/env bash
# MooseFS on one machine: a master and three chunkservers, goal 3, FUSE-mounted.
#   moosefs.sh up|down MOUNT_DIR [STATE_DIR]
# DURABLE=1  sets HDD_FSYNC_BEFORE_CLOSE and CHANGELOG_SAVE_MODE=2. By default both are 0: by its
#            configuration neither chunks nor the master's changelog are fsynced before an answer.
# Its daemons' default nice level of -19 is set to 0, for a fair comparison.
# It runs in a network namespace of its own: MooseFS refuses a master on 127.0.0.0/8.
. "$(dirname "$(realpath "$0")")/lib.sh"
need mfsmaster mfschunkserver mfsmount mfssetgoal nsenter ip
peer_args "$@"

up() {
    local i sync=0
    [ -z "${DURABLE:-}" ] || sync=1
    netns_up
    mkdir -p "$STATE/master"
    cp /var/lib/mfs/metadata.mfs.empty "$STATE/master/metadata.mfs"
    echo "* / rw,alldirs,admin,maproot=0:0" >"$STATE/exports.cfg"
    : >"$STATE/topology.cfg"
    cat >"$STATE/master.cfg" <<END
NICE_LEVEL = 0
WORKING_USER = root
WORKING_GROUP = root
DATA_PATH = $STATE/master
EXPORTS_FILENAME = $STATE/exports.cfg
TOPOLOGY_FILENAME = $STATE/topology.cfg
CHANGELOG_SAVE_MODE = $((sync * 2))
REPLICATIONS_DELAY_INIT = 1
END
    in_ns mfsmaster -c "$STATE/master.cfg" start >"$STATE/start.log" 2>&1 || die "$(cat "$STATE/start.log")"
    for i in 1 2 3; do
        mkdir -p "$STATE/cs$i" "$STATE/hdd$i"
        echo "$STATE/hdd$i" >"$STATE/hdd$i.cfg"
        cat >"$STATE/cs$i.cfg" <<END
NICE_LEVEL = 0
WORKING_USER = root
WORKING_GROUP = root
DATA_PATH = $STATE/cs$i
HDD_CONF_FILENAME = $STATE/hdd$i.cfg
HDD_FSYNC_BEFORE_CLOSE = $sync
MASTER_HOST = $IP
MASTER_RECONNECTION_DELAY = 1
CSSERV_LISTEN_PORT = $((9421 + i))
END
        in_ns mfschunkserver -c "$STATE/cs$i.cfg" start >"$STATE/start.log" 2>&1 ||
            die "$(cat "$STATE/start.log")"
    done
    in_ns mfsmount "$MNT" -H $IP -o mfsnice=0 >>"$STATE/start.log" 2>&1
    until_ok 20 mountpoint -q "$MNT"
    in_ns mfssetgoal -r 3 "$MNT" >>"$STATE/start.log"
    until_ok 90 has_three_copies
    rm "$MNT/.ready"
}

has_three_copies() {
    echo ok >"$MNT/.ready" && in_ns mfscheckfile "$MNT/.ready" | grep -q 'with 3 copies: *1'
}

down() {
    local i
    unmount "$MNT"
    for i in 1 2 3; do
        [ ! -e "$STATE/cs$i.cfg" ] || mfschunkserver -c "$STATE/cs$i.cfg" stop 2>/dev/null || true
    done
    [ ! -e "$STATE/master.cfg" ] || mfsmaster -c "$STATE/master.cfg" stop 2>/dev/null || true
    netns_down
    drop_state "$STATE"
}
"$CMD"
