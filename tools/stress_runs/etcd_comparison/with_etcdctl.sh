# Uses the server at $1 with etcdctl. It prints no revision or id, so that two servers give the same text.
export ETCDCTL_ENDPOINTS=$1 ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s
ctl() {
    echo "\$ $*" | sed -E 's/[0-9a-f]{12,16}/ID/; s/(rev=|compaction )[0-9]+/\1N/'
    etcdctl "$@" 2>&1 | grep -v '^{"level"' | sed -E 's/[0-9a-f]{12,16}/ID/; s/(revision|remaining).[0-9]+/\1 N/'
    echo "exit ${PIPESTATUS[0]}"
}
field() { sed -n "s/^\"$1\" : //p" | head -1; }
revision() { etcdctl get none -w fields | field Revision; }
# Prints the first lines of a command that does not end by itself.
first() {
    local count=$1 line
    shift
    exec 3< <(exec etcdctl "$@" 2>&1)
    while ((count--)) && read -r -t 30 -u 3 line; do echo "$line"; done
    kill $! 2>/dev/null
    wait $!
}

ctl put /app/a 1
begin=$(revision)
ctl put /app/b 2
ctl put /app/a 3 --prev-kv
ctl put app/a other
ctl put "" empty
ctl get /app/ --prefix
ctl get /app/ --prefix --keys-only --order=DESCEND --limit=1
ctl get /app/ --prefix --sort-by=MODIFY --print-value-only
ctl get "" --from-key --consistency=s
ctl get /app/a --rev="$begin"
ctl get /app/a --rev=999999999999
head -c 1000000 /dev/zero | tr '\0' x | ctl put large
etcdctl get large --print-value-only | cksum
for _ in 1 2; do
    printf '%s\n' 'value("/app/a") = "3"' '' 'put /app/a 4' 'del /app/b' '' 'get /app/a' '' | ctl txn
done
ctl del /app/ --prefix --prev-kv
first 20 watch /app/ --prefix --prev-kv --rev="$begin"

lease=$(etcdctl lease grant 600 | cut -d' ' -f2)
ctl put leased 1 --lease="$lease"
ctl lease timetolive "$lease" --keys
ctl lease keep-alive --once "$lease"
ctl lease list
ctl lease revoke "$lease"
ctl lease revoke "$lease"
ctl lease timetolive "$lease"
ctl put leased 1 --lease="$lease"
ctl get leased
etcdctl put expires 1 --lease="$(etcdctl lease grant 5 | cut -d' ' -f2)"
first 5 watch expires --rev="$(etcdctl get expires -w fields | field ModRevision)"

held=$(mktemp -u)
for _ in 1 2 3; do etcdctl lock mutex -- sh -c "mkdir $held && sleep 0.5 && rmdir $held && echo alone" & done
wait
first 2 elect election one | sed 's,/.*,/ID,'
ctl get election --prefix

ctl compaction "$(revision)"
ctl get /app/a --rev="$begin"
ctl watch /app/a --rev="$begin"
ctl alarm list
etcdctl endpoint health 2>&1 | grep -o 'is healthy'
etcdctl endpoint status | cut -d, -f5
etcdctl member list | cut -d, -f2
etcdctl endpoint health --cluster 2>&1 | grep -o 'is healthy'
echo done
