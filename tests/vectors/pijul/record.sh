#!/bin/bash
# Records the files of this folder with the stock pijul on the PATH. Run it under ssh-agent.
set -euo pipefail
out=$(cd "$(dirname "$0")" && pwd)
HOME=$(mktemp -d)
trap 'rm -rf "$HOME"' EXIT
export HOME EDITOR=true
cd
ssh-keygen -qt ed25519 -N '' -C '' -f key && ssh-add -q key
pijul identity new --no-link --display-name Ann --email ann@example.net --username ann default
pijul init work && cd work
echo -n > "$out/recorded.txt"

# Saves the change at a place from the end of the log, and notes its hash and the state after it.
keep() {
    local hash state
    hash=$(pijul log --hash-only | sed -n "${2:-1}p")
    state=$(pijul log --state | sed -n 's/^State: //p' | sed -n "${2:-1}p")
    cp ".pijul/changes/${hash:0:2}/${hash:2}.change" "$out/$1.change"
    echo "$1 $hash $state" >> "$out/recorded.txt"
}
hash_of() { sed -n "s/^$1 \(\w*\) .*/\1/p" "$out/recorded.txt"; }

echo one > a && pijul add a && pijul record -am 'Add a' && keep root 2 && keep add
echo two >> a && pijul record -am 'Edit a' --description 'A second line.' && keep edit
seq 3000 > b && pijul add b && pijul record -am 'Add <b>' && keep other
echo three >> a && pijul record -am 'Edit a better' --amend "$(hash_of edit)" && keep amended
echo four >> a && pijul record -am 'Edit a again' && keep again
pijul squash -m 'Edit a at once' "$(hash_of amended)" "$(hash_of again)" && keep squashed
