home=/usr/lib/aspenfs

# in_use BUILD: whether a process runs from it. Each one's command line begins with the build's Python.
in_use() {
    grep -qszxF "$1/bin/python" /proc/[0-9]*/cmdline
}

# Deletes the builds that no process runs from, except the current one.
delete_unused_builds() {
    for old in "$home"/builds/*; do
        [ "$old" = "$(readlink -f "$home/current")" ] || in_use "$old" || rm -rf "$old"
    done
}
