# Shared by the peer scripts: sourced, never run.
# Each peer keeps all it writes (data, config, logs, pids) in one state directory.
set -euo pipefail

die() { echo "$(basename "$0"): $*" >&2; exit 1; }

need() {
    local c
    for c in "$@"; do command -v "$c" >/dev/null || die "needs '$c' (see docs/dev/testing.md)"; done
}

# until_ok SECONDS CMD...: repeat CMD until it succeeds
until_ok() {
    local end=$((SECONDS + $1)); shift
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || die "gave up waiting for: $*"
        sleep 0.2
    done
}

# listening PORT [COUNT]: succeeds if something listens on that port, or on one of COUNT from there
listening() { [ -n "$(ss -Hltn "sport >= :$1 and sport < :$(($1 + ${2:-1}))")" ]; }

# need_ports FIRST COUNT: refuses to start where a client could reach somebody else's server
need_ports() { ! listening "$1" "$2" || die "one of the $2 ports from $1 is in use; set PORT"; }

# stop_pidfile FILE: TERM the process named there, KILL it after 10 s, and wait till it is gone
stop_pidfile() {
    local pid i
    [ -s "$1" ] || return 0
    pid=$(cat "$1"); rm -f "$1"
    kill "$pid" 2>/dev/null || return 0
    for i in $(seq 100); do kill -0 "$pid" 2>/dev/null || return 0; sleep 0.1; done
    kill -9 "$pid" 2>/dev/null || true
}

unmount() { ! mountpoint -q "$1" || umount "$1" || umount -l "$1"; }

# drop_state DIR: remove the state directory, unless KEEP=1 asks to keep the logs
drop_state() { [ -n "${KEEP:-}" ] || rm -rf --one-file-system "$1"; }

# A network namespace of the peer's own with only a loopback in it, for servers that refuse
# 127.0.0.0/8 or insist on their default ports. Files and mounts are the machine's.
IP=192.0.2.1
netns_up() {
    : >"$STATE/netns"
    unshare --net="$STATE/netns" ip link set lo up
    in_ns ip address add $IP/32 dev lo
}
in_ns() { nsenter --net="$STATE/netns" "$@"; }
netns_down() { ! mountpoint -q "$STATE/netns" || umount "$STATE/netns"; }

# peer_args up|down DIR [STATE]: sets CMD, MNT (or the only directory) and STATE
peer_args() {
    case "${1:-}" in up | down) ;; *) die "usage: $(basename "$0") up|down DIR [STATE_DIR]" ;; esac
    [ -n "${2:-}" ] || die "which directory?"
    CMD=$1 MNT=$(realpath -m "$2") STATE=$(realpath -m "${3:-$2.state}")
    if [ "$CMD" = up ]; then
        [ ! -e "$STATE" ] || [ -z "$(ls -A "$STATE")" ] || die "$STATE exists: already up? (run 'down' first)"
        mkdir -p "$MNT" "$STATE"
    fi
}
