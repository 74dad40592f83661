#!/usr/bin/env bash
# bindfs, which passes each call on to a local directory: the cost of FUSE alone.
#   bindfs.sh up|down MOUNT_DIR [STATE_DIR]
. "$(dirname "$(realpath "$0")")/lib.sh"
need bindfs
peer_args "$@"

up() { bindfs "$STATE" "$MNT"; }

down() {
    unmount "$MNT"
    drop_state "$STATE"
}
"$CMD"
