"""Runs everyday git commands against bare repositories on a disk and in forge/, and compares the outcomes."""

import os
import re
from pathlib import Path

from tests.support.forge.gits import run

MANUAL = Path(__file__).parents[3] / "docs/reference/git.md"
# Each line runs in a work tree. $F is the folder of the bare repositories, $R one of them, and `r` runs git
# in that. `c` commits a file. A line with `!` fails on a disk too. Exit codes, outputs and refs must agree.
PRELUDE = 'R=$F/r.git; r() { git -C $R "$@"; }; c() { echo $1 > $1; git add $1; git commit -qm $1; }; '
COMMANDS = """
git init -q -b trunk . && c a && c b && git repack -adq && c c && git remote add origin $R
git init -q --bare -b trunk $R && r symbolic-ref HEAD
git clone -q $R ../empty && git -C ../empty symbolic-ref HEAD
git push -qu origin trunk
git init -q --bare $R
git push -q origin trunk~1:refs/heads/topic/one trunk~2:refs/heads/old
! git push -q origin trunk~1:trunk
git push -qf origin trunk~2:topic/one
git push -q --force-with-lease origin trunk:topic/one
! git push -q --force-with-lease=old:trunk origin trunk~1:old
! git push -q origin trunk:refs/heads/topic
! git push -q --atomic origin trunk:old trunk~1:trunk
git push -q --atomic origin trunk:old trunk:refs/heads/größe
git push -q origin --delete old
git tag -am one v1 && git push -q --follow-tags
git notes add -m note && git push -q origin refs/notes/commits
git ls-remote --symref origin
git clone -q $R ../clone && ls ../clone
git clone -q --depth 1 file://$R ../shallow && cd ../shallow && c d && git push -q
git -C ../shallow fetch -q --unshallow
git clone -q --filter=blob:none file://$R ../partial && ls ../partial
git clone -q --shared -b v1 $R ../shared && ls ../shared
git pull -q --rebase --prune && ls
git -C ../empty -c protocol.file.allow=always submodule -q add $R sub
git archive --remote=$R trunk | tar t
r log --graph --all --format=%s%d
r show trunk:a
r diff --stat v1 trunk
r blame trunk -- a
r grep d trunk
r describe trunk
r format-patch -1 --stdout
r merge-tree --write-tree trunk topic/one
r bundle create -q $PWD/../bundle --all
r branch --create-reflog logged/one && r branch -m logged/one logged && r branch -D logged
r branch new v1
! r branch new
r branch -m new newer
r branch -c newer copy
r branch -f copy trunk
r branch -q -u trunk copy && r rev-parse copy@{upstream}
GIT_EDITOR='echo about >' r branch --edit-description copy && r config branch.copy.description
r branch -D copy
r tag light
r tag -am two v2
GIT_EDITOR='sed -i 1ithree' r tag -a v3
r tag -d light v2
GIT_EDITOR='echo edited >' r notes add trunk
r replace trunk~1 trunk~2 && r replace -d trunk~1
r update-ref refs/heads/made $(r commit-tree -p trunk -m made trunk:)
! r update-ref refs/heads/made trunk trunk~1
printf 'create refs/heads/x trunk\\ndelete refs/heads/made\\n' | r update-ref --stdin
r symbolic-ref HEAD refs/heads/x && r symbolic-ref HEAD refs/heads/trunk
r symbolic-ref refs/heads/alias refs/heads/x
r symbolic-ref -d refs/heads/alias
r config user.name 'A "B" #c' && r config user.name
r remote add up $PWD && r remote
c e && r fetch -q up && r rev-parse FETCH_HEAD
r remote set-head up trunk
r remote rename up other
r remote set-url other ssh://git@example.invalid/x && r remote -v
r remote remove other && r remote
r fetch -q $PWD trunk:trunk
r push -q $PWD x
mkdir ../site && r --work-tree=$PWD/../site checkout -qf && ls ../site
git rm -q a && chmod +x b && git add b && ln -s b link && git add link && c f && git push -q
r --work-tree=$PWD/../site checkout -qf trunk && ls -F ../site
echo more >> ../site/c && r --work-tree=$PWD/../site status --short
r --work-tree=$PWD/../site commit -qam more
r --work-tree=$PWD/../site reset -q --hard HEAD~1 && cat ../site/c
r maintenance run --quiet
r maintenance run --quiet --task=commit-graph --task=loose-objects --task=pack-refs > /dev/null
r gc -q --prune=now
r repack -adq
r multi-pack-index write
r update-server-info
r fsck --no-dangling
git push -q --mirror
git gc -q && c g && git clone -q --bare . $F/bare.git && git ls-remote --symref $F/bare.git
git clone -q --mirror file://$PWD $F/deep/er/mirror.git
c h && git -C $F/deep/er/mirror.git remote update && git ls-remote $F/deep/er/mirror.git
git clone -q --bare $R $F/fork.git && git -C $F/fork.git fsck --no-dangling
! git clone -q --bare . $F/fork.git
! git clone -q --bare -b none . $F/again.git
git clone -q --bare ../bundle $F/again.git && git ls-remote $F/again.git
mkdir $F/new.git && cd $F/new.git && git init -q --bare -b dev && git symbolic-ref HEAD
git fast-export trunk | git -C $F/new.git fast-import --quiet && git ls-remote $F/new.git
git init -q --bare --template= -b dev $F/plain.git && cat $F/plain.git/HEAD
mv $F/bare.git $F/deep/moved.git && git ls-remote $F/deep/moved.git && test ! -e $F/bare.git
mv $F/deep $F/high && git ls-remote $F/high/er/mirror.git && test ! -e $F/deep
mv $F/high/er/mirror.git $F && rmdir $F/high/er
w=$PWD; mkdir $F/in && cd $F/in && ! git clone -q --bare -b none $w a.git && git clone -q --bare $w a.git
""".strip().splitlines()
# These succeed on a disk, and fail in forge/ without changing a ref. The manual's table has each key.
DIFFERENT = {
    "config core.hooksPath": "r config core.hooksPath hooks",
    "hooks/": "echo true > $R/hooks/post-receive",
    "description": "echo text > $R/description",
    "worktree add": "r worktree add -q --detach $PWD/../linked",
    "init --shared": "git init -q --bare --shared $F/shared.git",
    ".git": "git init -q --bare $F/unsuffixed",
    "--depth": "c i && git clone -q --bare --depth 1 file://$PWD $F/shallow.git",
    "--reference": "git clone -q --bare --reference . . $F/borrowing.git",
    "refs/stash": "r update-ref refs/stash trunk",
    "cp -r": "cp -r .git $F/copied.git",
    "rm -r": "rm -rf $R",
}
_DATE = "2024-01-01T00:00:00Z"


def _outcome(line, work, folder, programs, object_format):
    """The exit code, the output, the refs afterwards, and the messages."""
    script = f'{PRELUDE}({line}) 2>../said; echo "@@$?@@"; cat $R/HEAD; r show-ref; echo @@; cat ../said'
    variables = {"GIT_AUTHOR_DATE": _DATE, "GIT_COMMITTER_DATE": _DATE, "F": str(folder), "PATH": programs}
    # A detached maintenance would repack a source while it is cloned.
    variables["GIT_CONFIG_PARAMETERS"] = "'maintenance.auto=false'"
    variables["GIT_DEFAULT_HASH"] = object_format
    printed = run(work, "sh", "-c", script, timeout_s=120, **variables).stdout.decode()
    output, code, refs, said = printed.rsplit("@@", 3)
    return int(code), output, refs, said


def differences(folder, scratch, programs=os.environ["PATH"], *, step, object_format="sha1"):
    """Yields each outcome that is not as expected. `folder` is a new name in forge/; `programs` is a PATH.

    `step` is called before each command.
    """
    sides = [(scratch / "disk/work", scratch / "disk/bare"), (scratch / "forge/work", folder)]
    for work, _ in sides:
        work.mkdir(parents=True)
    for number, line in enumerate(COMMANDS):
        step()
        disk, forge = (_outcome(line.removeprefix("! "), *side, programs, object_format) for side in sides)
        compared = 3 if number else 2  # the first line comes before the repository
        complains = [bool(re.search("^(error|fatal):", one[3], re.MULTILINE)) for one in (disk, forge)]
        if (
            bool(disk[0]) != line.startswith("!")
            or disk[:compared] != forge[:compared]
            or complains[1] > complains[0]
        ):
            yield f"{line}\n  disk:  {disk}\n  forge: {forge}"
    refs, table = forge[2], re.findall(r"^\| (.*?) \|", MANUAL.read_text(), re.MULTILINE)
    for key, line in DIFFERENT.items():
        step()
        disk, forge = (_outcome(line, *side, programs, object_format) for side in sides)
        if disk[0] or not forge[0] or forge[2] != refs:
            yield f"{line}\n  disk:  {disk}\n  forge: {forge}"
        if not any(f"{key}`" in cell for cell in table):
            yield f"{MANUAL.name} has no row for {key}"
