"""tar, rsync, cp and mv on keys and secrets, on a member and on its client."""

import itertools
import os
import re
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def running():
    with Cluster(1, network=Loopback(1)) as cluster:
        open_secrets(cluster.start())
        member = cluster[1]
        member.sh("mkdir kv/one kv/two")
        paths = "kv/one", "kv/two", "secrets/secret"
        with closing(ClientHost(1, cluster.network)) as client:
            yield cluster, client.attach(make_export(member, "site", *paths))


@pytest.fixture
def member(running):
    running[0].extend()
    return running[0][1]


@pytest.fixture(params=["member", "client"])
def host(request, member, running):
    running[1].extend()
    return member if request.param == "member" else running[1]


@pytest.mark.parametrize("tree", ["kv/one", "secrets/secret"])
@pytest.mark.parametrize(
    "copy",
    [
        "rsync -aHAX $1/ $2/",
        "cp -a --preserve=xattr $1 $2",
        "mkdir $2; tar -C $1 --xattrs -cf - . | tar -C $2 --xattrs -xf -",
    ],
    ids=["rsync", "cp", "tar"],
)
def test_a_copy_with_attributes_succeeds_in_and_out(host, tmp_path, tree, copy):
    source, top = tmp_path / "source", f"{tree}/{tmp_path.name}"
    host.sh(f"mkdir -p {source}/conf.d {top}; echo 80 > {source}/port; echo a > {source}/conf.d/a")
    if tree == "kv/one":  # a secret has no extended attributes
        os.setxattr(source / "port", "user.note", b"kept")
    copies = source, f"{top}/a", f"{top}/b", tmp_path / "out", f"{top}/c"
    for old, new in itertools.pairwise(copies):
        assert host.sh(f"set -- {old} {new}; {{ {copy}; }} 2>&1; diff -r {source} {new}") == ""
    for path in tmp_path / "out/port", host.mountpoint / top / "c/port":
        assert os.listxattr(path) == os.listxattr(source / "port")


def test_the_version_of_a_key_in_a_snapshot_is_read_by_name_and_not_listed(member):
    member.aspen("kv", "put", "versioned", "1")
    member.aspen("snapshot", "create", "versions")
    path = member.mountpoint / ".snapshots/versions/kv/versioned"
    assert (os.listxattr(path), os.getxattr(path, "user.aspen.version")) == ([], b"1")


def test_mv_does_not_copy_a_leased_key_to_another_exported_path_or_tree(member, running):
    lease = member.aspen("kv", "lease", "grant", "1h").decode().strip()
    member.aspen("kv", "put", "one/service/address", "x", "--lease", lease)
    assert "not supported" in running[1].sh("! mv kv/one/service kv/two/ 2>&1")
    assert "not supported" in member.sh("! mv kv/one/service secrets/keys/two/ 2>&1")
    assert "not supported" in member.sh("! mv secrets/keys/one/service kv/two/ 2>&1")
    for source in "kv", "secrets/keys":
        for target in "files", "secrets/secret":
            assert "not supported" in member.sh(f"! mv {source}/one/service {target}/ 2>&1")
    assert "not supported" in running[1].sh("! mv kv/one/service secrets/secret/ 2>&1")
    member.aspen("kv", "lease", "revoke", lease)
    assert member.sh("find kv files secrets/secret -name address") == ""


def test_a_new_key_is_not_older_than_its_folder(host, tmp_path):
    script = """
        for make in 'touch new' 'echo > new' ': > new' 'echo >> new' 'ln -s other new'; do
            rm -f new; eval $make; find . -newer new
        done
    """
    assert host.sh(f"cd kv/one; mkdir {tmp_path.name}; cd {tmp_path.name}; {script}") == ""


def test_tar_sees_no_change_of_the_folder_that_gets_its_archive(host, tmp_path):
    host.sh(f"cd kv/one; mkdir {tmp_path.name}; head -c 50000 /dev/zero > {tmp_path.name}/key")
    # The archive is stored while tar reads the folder.
    tar = "tar cf x.tar --checkpoint=1 --checkpoint-action=exec='sync x.tar' ."
    assert "changed" not in host.sh(f"cd kv/one/{tmp_path.name}; {tar} 2>&1")


def test_a_client_lists_a_key_that_was_a_draft_at_its_last_listing(member, running):
    member.sh("mkdir kv/one/drafts")
    folder = running[1].mountpoint / "kv/one/drafts"
    with open(member.mountpoint / "kv/one/drafts/new", "w") as draft:
        assert os.listdir(folder) == os.listdir(folder) == []
        draft.write("x")
    assert os.listdir(folder) == ["new"]


def use_device(snapshot, former, present):
    """Does what tar-snapshot-edit does. A mount gets its device number again unless another has taken it."""
    data = re.sub(rb"(?<=\0)%d(?=\0\d{12})" % former, b"%d" % present, snapshot.read_bytes())
    snapshot.write_bytes(data)


@pytest.mark.parametrize("role", ["member", "client"])
def test_incremental_backups_with_a_new_mount_between_each_two_restore_what_was_there(
    running, role, tmp_path
):
    cluster, client = running
    member = cluster[1]
    host = member if role == "member" else client
    names = ["api", "db", "web"]
    tops = [f"kv/one/{role}", f"secrets/secret/{role}"]
    for top, name in itertools.product(tops, names):
        member.sh(f"mkdir -p {top}/{name}; echo {name} | tee {top}/{name}/conf {top}/{name}/{name}.env")
    if role == "member":
        member.aspen("forge", "create", "app")
        git = "git -c user.name=n -c user.email=n@example.net"
        push = f"{git} add .; {git} commit -qm m; {git} push -q {member.mountpoint}/forge/app.git HEAD:main"
        member.sh(f"cp -r {tops[0]} {tmp_path}/work; cd {tmp_path}/work; git init -qb main; {push}")
        tops.append("forge/app/branches/main/.")  # the branch is a symbolic link
    restored = tmp_path / "restored"
    restored.mkdir()
    owners = {}  # maps each inode number that any mount has shown for a folder to its path
    for night in range(3):
        if night:
            device = host.mountpoint.stat().st_dev
            host.stop()
            host.start()
            open_secrets(cluster)
            use_device(tmp_path / "state", device, host.mountpoint.stat().st_dev)
            member.sh(f"echo {night} | tee {tops[0]}/db/db.env {tops[1]}/db/db.env")
        names.append(names.pop(0))  # the services read their folders in another order each day
        for top, name in itertools.product(tops, names):
            path = f"{top}/{name}"
            assert owners.setdefault((host.mountpoint / path).stat().st_ino, path) == path
        host.sh(f"tar -g {tmp_path}/state -cf {tmp_path}/{night}.tar {' '.join(tops)}")
        host.sh(f"tar -C {restored} -g /dev/null -xf {tmp_path}/{night}.tar")
        for top in tops:
            host.sh(f"diff -r {top} {restored}/{top}")
    before = (host.mountpoint / tops[0] / "db").stat().st_ino
    host.restart()
    assert (host.mountpoint / tops[0] / "db").stat().st_ino == before
