"""The forge's main paths while users, commands and the daemon all have the announced defaults of git 3.0.

A wrapper gives those defaults to the git on the PATH. Reftable takes effect from git 2.47.
"""

import html
import json
import os
import random
import re
import shutil
from contextlib import closing

import pytest

from tests.support.forge.gits import run
from tests.support.mount.mounting import ROOT, Mount
from tests.support.mount.smart_http import Server

SMALL_LOG = True
DEFAULTS = """
[safe]
bareRepository = explicit
[init]
defaultBranch = main
defaultObjectFormat = sha256
defaultRefFormat = reftable
"""
# An older git takes the hash for `init` only from a variable. No setting reaches `index-pack` outside a
# repository, which uses the hash that git was built with.
WRAPPER = """#!/bin/sh
case " $* " in
*" init "*) export GIT_DEFAULT_HASH=${{GIT_DEFAULT_HASH:-sha256}} ;;
*" --object-format="*) ;;
*" index-pack "*) [ -e HEAD ] || set -- "$@" --object-format=sha256 ;;
esac
GIT_CONFIG_NOSYSTEM=0 GIT_CONFIG_SYSTEM={defaults} exec {git} "$@"
"""
NEW_PROJECT = "git init -q -b trunk; echo text > README.md; git add .; git commit -qm first"


@pytest.fixture(scope="module")
def server():
    with closing(Mount()) as mount:
        programs = mount.base / "programs"
        programs.mkdir()
        (programs / "defaults").write_text(DEFAULTS)
        (programs / "git").write_text(WRAPPER.format(defaults=programs / "defaults", git=shutil.which("git")))
        (programs / "git").chmod(0o755)
        mount.environment["PATH"] = f"{programs}{os.pathsep}{mount.environment['PATH']}"
        # git-lfs gets past the wrapper, and drops its variables.
        (programs / ".gitconfig").write_text(DEFAULTS)
        mount.environment["HOME"] = str(programs)
        server = Server(mount)
        mount.start(server.options)
        server.init_secrets()
        yield server
        mount.assert_healthy()


def shell(server, directory, script, *, fails=False):
    directory.mkdir(exist_ok=True)
    script = script.replace("/mnt/aspen", str(server.mount.mountpoint))
    variables = {**server.mount.environment, "GIT_SSL_CAINFO": server.certificate}
    done = run(directory, "sh", "-ec", script, **variables)
    assert bool(done.returncode) == fails, done.stdout.decode()
    return done.stdout.decode()


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_pushes_pages_merges_and_maintenance_work(server, tmp_path, object_format):
    name = server.create(fsck="strict", object_format=object_format)
    token = server.token("ann")
    shell(server, tmp_path, f"git init -b main --object-format={object_format}")
    shell(server, tmp_path, f"git remote add origin {server.url(name, token)}")
    (tmp_path / "large").write_bytes(random.Random(1).randbytes(2 << 20))  # only git verifies such a pack
    shell(server, tmp_path, "git add .; git commit -m large; git push origin main")
    shell(server, tmp_path, "echo fixed > f; git add f; git commit -m fix")
    shell(server, tmp_path, f"git push /mnt/aspen/forge/{name}.git HEAD:refs/for/main")
    files = server.mount.mountpoint / "forge" / name
    assert "+fixed" in (files / "patches/1/diff").read_text()
    (files / "patches/1/ctl").write_text("squash")
    tip = shell(server, tmp_path, "git fetch -q; git rev-parse origin/main").strip()
    shown = {
        "commit/main": "fixed",
        f"commit/{tip[:40]}": "fixed",
        "commit/main~1": "large",  # compared with the empty tree
        "blame/main/f": tip,
        "search/main?q=fixed": "/main/f",
        "tree/main": tip,
        "archive/main.zip": "PK",
    }
    for page, text in shown.items():
        status, body = server.ask(f"{name}/-/{page}", token)
        assert (status, text in body) == (200, True), page
    server.mount.aspen("forge", "gc", name, "--prune", "now", "--force")
    server.mount.aspen("forge", "fsck", name)
    assert shell(server, tmp_path, f"git clone -q aspen://{name} again; cat again/f") == "fixed\n"


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_an_import_and_a_mirror_keep_the_default_branch_and_large_files(server, tmp_path, object_format):
    with_lfs = "git lfs install --local; git lfs track '*.psd'; echo logo > a.psd; git add .; git commit -m a"
    shell(server, tmp_path, f"GIT_DEFAULT_HASH={object_format} {NEW_PROJECT}; git branch main; {with_lfs}")
    shell(server, tmp_path, "git clone --bare . bare.git; cp -r .git/lfs bare.git/")
    source = str(tmp_path / "bare.git")
    imported = server.mount.aspen("forge", "import", source, f"imported-{object_format}", "--json")
    assert json.loads(imported)["report"] == []
    server.mount.aspen("forge", "mirror", f"mirrored-{object_format}", source)
    for name in (f"imported-{object_format}", f"mirrored-{object_format}"):
        assert server.call("forge.show", name=name)["object_format"] == object_format
        assert (server.mount.mountpoint / "forge" / name / "HEAD/a.psd").read_text() == "logo\n"


def test_the_example_of_the_readme_works(server):
    commands = re.findall(r"(?m)^\$ (.*(?:git |forge/).*)", (ROOT / "README.md").read_text())
    assert shell(server, server.mount.mountpoint, "\n".join(commands)).endswith("hello\n")


def test_the_page_of_an_empty_repository_has_a_way_for_new_and_for_existing_projects(server, tmp_path):
    token = server.token("ann")

    def recipes(name):
        page = server.ask(name, token)[1].replace("https://", f"https://ann:{token}@")
        return [html.unescape(one) for one in re.findall(r'(?s)<pre class="command">(.*?)</pre>', page)]

    new = server.create()
    start, _, _ = recipes(new)
    shell(server, tmp_path, start)
    existing = server.create()
    _, push, choose = recipes(existing)
    shell(server, tmp_path / "own", f"{NEW_PROJECT}; {choose}; {push}")
    for name in (new, existing):
        assert (server.mount.mountpoint / "forge" / name / "HEAD/README.md").exists()


def test_after_a_refusal_by_path_the_log_names_a_way_that_works(server, tmp_path):
    bare = "/mnt/aspen/forge/team/app.git"
    shell(server, tmp_path, f"mkdir -p {bare}")
    server.mount.new_log()
    shell(server, tmp_path, f"git --git-dir {bare} config extensions.refStorage reftable", fails=True)
    variables = re.search(r"`(GIT_DEFAULT.*?)`", server.mount.new_log())[1]
    shell(server, tmp_path / "own", f"{NEW_PROJECT}; git push {bare} trunk", fails=True)
    [choose] = re.findall(r"`(aspen forge set .*?)`", server.mount.new_log())
    shell(server, tmp_path / "own", f"{choose}; git push {bare} trunk")
    shell(server, tmp_path / "own", f"{variables} git init --bare /mnt/aspen/forge/team/made.git")
    shell(server, tmp_path / "own", "git push /mnt/aspen/forge/team/made.git trunk")
    shell(server, tmp_path / "own", f"{variables} git clone --mirror . /mnt/aspen/forge/team/copy.git")
    for name in ("app", "made", "copy"):
        assert (server.mount.mountpoint / f"forge/team/{name}/branches/trunk/README.md").exists()
