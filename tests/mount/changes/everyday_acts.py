"""The acts by which people and their programs change a folder of configuration, and that folder's true state.

An act runs beside `etc/`. `$F` is a file in it, `$N` a new number, and `$T` an empty folder on a local disk.
"""

import os
import stat

SECRETS_SETUP = "mkdir -p etc/d; echo main > etc/main; echo a > etc/d/a; echo b > etc/d/b"
KEYS_SETUP = f"""{SECRETS_SETUP}
    chmod 640 etc/d/b; chown 0:33 etc/d/b; chmod 755 etc/d/a; ln -s d/a etc/on
    mkdir -m 2750 etc/empty; chown 7:33 etc/empty; : > etc/flag"""
FILES = ("etc/main", "etc/d/b")
_EDITED_COPY = "cp -a etc $T/; echo $N >> $T/$F"

SAVES = {
    ">": "echo $N > $F",
    ">>": "echo $N >> $F",
    "truncate": ": > $F",
    "vim": "test -f $F; vim -u NONE -i NONE -N -es -c 'set backupskip=' -c \"normal o$N\" -c wq $F",
    "sed -i": 'sed -i "1i$N" $F',
    "perl -i": 'perl -pi -e "s/^/$N/" $F',
    "cp -p": "echo $N > $T/x; cp -p $T/x $F",
    "install": "echo $N > $T/x; install -m 600 $T/x $F",
    "mv from a disk": "echo $N > $T/x; mv $T/x $F",
    "mktemp, mv": "t=$(mktemp -p etc); echo $N > $t; mv $t $F",
    "NAME.new, mv": "echo $N > $F.new; mv $F.new $F",
}
SECRETS_ACTS = SAVES | {
    "sed -i.bak": 'sed -i.bak "1i$N" $F',
    "new file": "echo $N > etc/n$N",
    "rm": "rm $F",
    "rm -r": "rm -r etc/d",
    "mv file": "mv $F $F.off",
    "mv to .bak": "mv $F $F.bak",
    "mv over": "mv etc/d/a etc/main",
    "mv folder": "mv etc/d etc/d$N",
    "rsync --delete": f"{_EDITED_COPY}; rm $T/etc/d/a; echo $N > $T/etc/d/c; rsync -ac --delete $T/etc/ etc/",
    "tar x": f"{_EDITED_COPY}; tar c -C $T etc | tar x",
    "rm -r, cp -a": f"{_EDITED_COPY}; rm -r etc; cp -a $T/etc .",
    "folder swap": f"{_EDITED_COPY}; cp -a $T/etc next; mv etc old; mv next etc; rm -r old",
    "cp -a over": f"{_EDITED_COPY}; cp -a $T/etc .",
}
KEYS_ACTS = SECRETS_ACTS | {
    "ln -sfn": "ln -sfn d/b etc/on",
    "rm link": "rm etc/on",
    "sed -i on a link": 'sed -i "1i$N" etc/on',
    "chmod": "chmod 600 $F",
    "chown -R": "chown -R 7:7 etc/d",
    "chmod folder": "chmod 700 etc/d",
    "rmdir": "rmdir etc/empty",
    "mkdir -p": "mkdir -p etc/x$N/y",
    "file to folder": "rm $F; mkdir $F; echo $N > $F/in",
    "folder to file": "rm -r etc/d; echo $N > etc/d",
    "folder to link": "rm -r etc/d; ln -s empty etc/d",
    "xattr": "setfattr -n user.n -v $N $F etc",
    "rsync from mktemp": "cp -a etc/. $T; chmod 700 $T; rsync -a $T/ etc/",
    "rm all": "rm -r etc",
    "fill empty": "echo $N > etc/flag",
    "three writes": "(echo 1; echo 2; echo $N) >> $F",
}


def state_of(top):
    """Maps each name below a folder to its content, its rights and its extended attribute."""
    found = {}
    for folder, folders, files in os.walk(top):
        for name in folders + files:
            path = os.path.join(folder, name)
            content = _content(path)  # an open makes this host current
            about = os.lstat(path)
            has_attribute = "user.n" in os.listxattr(path, follow_symlinks=False)
            attribute = os.getxattr(path, "user.n") if has_attribute else None
            rights = f"{about.st_mode:o} {about.st_uid}:{about.st_gid}"
            found[os.path.relpath(path, top)] = content, rights, attribute
    return found


def _content(path):
    mode = os.lstat(path).st_mode
    if stat.S_ISLNK(mode):
        return os.readlink(path)
    if stat.S_ISDIR(mode):
        return None
    with open(path) as file:
        return file.read()
