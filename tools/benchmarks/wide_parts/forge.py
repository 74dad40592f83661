"""The suites of `tools/bench wide` for git repositories."""

from collections.abc import Iterator
from typing import Final

from tools.benchmarks.wide_parts.lab import Lab, Row

_FIRST_COMMIT_S: Final = 1_700_000_000
_IN_SOURCE: Final = "git -C $WORK/source"


def _make_source(lab: Lab, commit_count: int, *, has_refs: bool = False) -> None:
    """Makes the repository $WORK/source. With `has_refs`, each commit of main has a branch and a tag."""
    lines = []  # for git-fast-import(1)
    for number in range(1, commit_count + 1):
        lines += ["commit refs/heads/main", f"mark :{number}"]
        lines += [f"committer me <me@example.net> {_FIRST_COMMIT_S + number} +0000"]
        lines += ["data <<END", "a change", "END"]
        lines += [f"M 644 inline d{number % 10}/f{number % 100}", "data <<END", f"line {number}", "END"]
        if has_refs:
            lines += [f"reset refs/tags/v{number}", f"from :{number}"]
            lines += [f"reset refs/heads/b{number}", f"from :{number}"]
    lab.sh("git init -b main $WORK/source")
    lab.sh(f"{_IN_SOURCE} fast-import --quiet", stdin="\n".join(lines) + "\n")
    lab.sh(f"{_IN_SOURCE} pack-refs --all; {_IN_SOURCE} reset --hard")


def refs(lab: Lab, count: int) -> Iterator[Row]:
    _make_source(lab, count // 2, has_refs=True)
    lab.sh("aspen forge create app; aspen forge create web; git init --bare $WORK/disk.git")
    url = f"{lab.forge_url}/web.git"
    commit = "cd $WORK/clone; git commit --allow-empty -m more"
    yield Row("push to a local disk", f"{_IN_SOURCE} push -q --mirror $WORK/disk.git")
    yield Row("push by HTTP", f"{_IN_SOURCE} push -q --mirror {url}", is_needed=True)
    yield Row("push by path", f"{_IN_SOURCE} push -q --mirror $MOUNT/forge/app.git")
    yield Row("clone by path", "git clone -q forge/web.git $WORK/clone", is_needed=True)
    yield Row("one commit by path", f"{commit}; git push -q")
    yield Row("one commit by HTTP", f"{commit}; git push -q {url} main")
    yield Row("fetch without news", "git -C $WORK/clone fetch -q")
    yield Row("ls -l of the refs", "ls -l forge/web/branches forge/web/tags")
    yield lab.page("/forge/web")
    yield lab.page("/forge/web/-/branches")
    yield lab.page("/forge/web/-/tags")
    yield Row("changes", "aspen changes")
    yield Row("forge gc", "aspen forge gc web")
    yield Row("deletion of the tags", f"{_IN_SOURCE} push -q --delete {url} $({_IN_SOURCE} tag)")


def commits(lab: Lab, count: int) -> Iterator[Row]:
    """A repository has so many commits, and as many files in one folder."""
    _make_source(lab, count)
    lab.sh(f"cd $WORK/source; mkdir wide; for i in $(seq {count}); do echo $i > wide/f$i; done")
    lab.sh(f"{_IN_SOURCE} add wide; {_IN_SOURCE} -c gc.auto=0 commit -m wide; aspen forge create app")
    yield Row("push by HTTP", f"{_IN_SOURCE} push -q {lab.forge_url}/app.git main", is_needed=True)
    yield Row("ls of the folder", "ls forge/app/branches/main/wide")
    yield Row("cat of 30 files", "cat $(seq -f forge/app/branches/main/wide/f%g 30)")
    yield Row("git log --stat", "git -C forge/app.git log --stat")
    yield lab.page("/forge/app/-/tree/main/wide")
    yield lab.page("/forge/app/-/log/main")
    yield lab.page("/forge/app/-/blame/main/d1/f1")


def repositories(lab: Lab, count: int) -> Iterator[Row]:
    _make_source(lab, 3)
    create = f"mkdir forge/r$i.git; {_IN_SOURCE} push -q {lab.forge_url}/r$i.git main"
    yield Row("create and push", f"for i in $(seq {count}); do {create}; done", is_needed=True)
    yield Row("forge list", "aspen forge list")
    yield Row("ls -l", "ls -l forge")
    yield Row("status", "aspen status")
    yield Row("changes", "aspen changes")
    yield Row("check", "aspen check")
    yield lab.page("/")
    yield lab.page("/forge")
    yield Row("restart", lab.node.restart)
    yield Row("five idle seconds", "sleep 5")
