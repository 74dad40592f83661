#!/usr/bin/env bash
# sshfs over a throwaway sshd on loopback, with a throwaway key.
#   sshfs.sh up|down MOUNT_DIR [STATE_DIR]
# PORT=  the port of sshd (default 22122)    DIAL_PORT=  that of a relay to it    SSHFS_OPTS=  more -o options
. "$(dirname "$(realpath "$0")")/lib.sh"
need sshfs ssh-keygen
peer_args "$@"
PORT=${PORT:-22122}

up() {
    need_ports "$PORT" 1
    mkdir -p "$STATE/data" /run/sshd
    chmod 700 "$STATE"
    ssh-keygen -q -t ed25519 -N '' -f "$STATE/hostkey"
    ssh-keygen -q -t ed25519 -N '' -f "$STATE/key"
    cat >"$STATE/sshd_config" <<END
ListenAddress 127.0.0.1:$PORT
HostKey $STATE/hostkey
PidFile $STATE/sshd.pid
AuthorizedKeysFile $STATE/key.pub
PermitRootLogin prohibit-password
PasswordAuthentication no
StrictModes no
UsePAM no
Subsystem sftp internal-sftp
END
    "$(command -v sshd || echo /usr/sbin/sshd)" -f "$STATE/sshd_config" -E "$STATE/sshd.log"
    until_ok 10 listening "$PORT"
    sshfs "$(id -un)@127.0.0.1:$STATE/data" "$MNT" -p "${DIAL_PORT:-$PORT}" -o "IdentityFile=$STATE/key${SSHFS_OPTS:+,$SSHFS_OPTS}" \
        -o StrictHostKeyChecking=no,UserKnownHostsFile=/dev/null,LogLevel=ERROR
}

down() {
    unmount "$MNT"
    stop_pidfile "$STATE/sshd.pid"
    drop_state "$STATE"
}
"$CMD"
