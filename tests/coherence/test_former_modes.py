"""The daemon denies what the kernel has allowed by the former mode or owner of a file."""

import os

import pytest

from aspenfs import errors
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.host.local_user import GROUP_OBJ, OTHER, USER_OBJ
from aspenfs.vfs import acl
from aspenfs.vfs.inodes import ROOT_INODE
from aspenfs.vfs.kernel.coherence import OPEN, Coherence
from aspenfs.vfs.tree import Now, SetAttr
from tests.coherence.mounts import Mount, with_mounts
from tests.support.coherence.hosts import Hosts, run
from tests.support.files.volumes import CALLER
from tests.support.trees.subject import Mounted, User
from tests.support.vfs.file_systems import file_system
from tests.support.vfs.mounts import TestMount, shown
from tests.support.vfs.notices import Noted

USER = User(7, 7)


async def link(fs, inode):
    files, _, _ = await fs.lookups.lookup(ROOT_INODE, b"files")
    await fs.namespace.link(inode, files, b"link", USER)


REQUESTS = {
    "link": link,
    "touch": lambda fs, inode: fs.attributes.setattr(inode, SetAttr(atime_ns=Now(1), mtime_ns=Now(1)), USER),
    "truncate": lambda fs, inode: fs.attributes.setattr(inode, SetAttr(size=0), USER, by_path=True),
    "getxattr": lambda fs, inode: fs.attributes.getxattr(inode, b"user.note", USER),
    "setxattr": lambda fs, inode: fs.attributes.setxattr(inode, b"user.note", b"other", USER),
    "removexattr": lambda fs, inode: fs.attributes.removexattr(inode, b"user.note", USER),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_for_an_open_file_is_denied_after_another_host_has_closed_its_mode(name, monkeypatch):
    monkeypatch.setattr("aspenfs.vfs.requests.namespace.protects_hard_links", lambda: True)

    async def test(hosts: Hosts, a: Mount, b: Mount) -> None:
        made = await a.make(b"f", b"text")
        await a.fs.attributes.setxattr(made, b"user.note", b"text", CALLER)
        await a.fs.attributes.setattr(made, SetAttr(mode=0o666), CALLER)
        inode, _, _ = await b.fs.lookups.lookup(b.files, b"f", CALLER)
        await b.open(inode, os.O_RDWR)
        _, before = await a.fs.attributes.setattr(made, SetAttr(mode=0o600), CALLER)
        await b.caught_up()
        for _ in range(2):  # a kernel that writes to the file keeps the former mode beyond its timeout
            b.coherence.tick()
        with pytest.raises(errors.NotPermitted if name == "link" else errors.AccessDenied):
            await REQUESTS[name](b.fs, inode)
        assert (await b.fs.attributes.getattr(inode))[1] == before

    with_mounts(test)


ACL = acl.pack([(USER_OBJ, 7, 0), (GROUP_OBJ, 7, 0), (OTHER, 7, 0)])
OWNERS_REQUESTS = {
    "chgrp": lambda fs, inode: fs.attributes.setattr(inode, SetAttr(gid=7), USER),
    "utimes": lambda fs, inode: fs.attributes.setattr(inode, SetAttr(atime_ns=1, mtime_ns=1), USER),
    "chmod u-s": lambda fs, inode: fs.attributes.setattr(inode, SetAttr(mode=0o755), USER),
    "setfacl": lambda fs, inode: fs.attributes.setxattr(inode, acl.ACCESS, ACL, USER),
    "setfacl -b": lambda fs, inode: fs.attributes.removexattr(inode, acl.ACCESS, USER),
}


@pytest.mark.parametrize("name", OWNERS_REQUESTS)
def test_a_former_owner_changes_nothing_after_another_host_has_taken_the_file(name: str) -> None:
    async def test(hosts: Hosts, a: Mount, b: Mount) -> None:
        made = await a.make(b"f")
        await a.fs.attributes.setattr(made, SetAttr(uid=USER.uid), CALLER)
        inode, _, _ = await b.fs.lookups.lookup(b.files, b"f", CALLER)
        _, before = await a.fs.attributes.setattr(made, SetAttr(uid=0, mode=0o4755), CALLER)
        await b.caught_up()
        with pytest.raises(errors.NotPermitted):
            await OWNERS_REQUESTS[name](b.fs, inode)
        assert (await b.fs.attributes.getattr(inode))[1] == before

    with_mounts(test)


async def close_from_outside(hosts: Hosts, name: bytes, mode: int):
    """Closes an inode that the kernel of a node alone knows, in the way of a chmod(2) in secrets/keys/."""
    hosts.alone, store = True, hosts.store(1)
    outside = Mounted(KVTree(store=store, clock=hosts.clock, mount=TestMount()))
    await outside.mkdir(b"folder")
    await outside.create(b"key", b"text")
    kernel = Noted()
    kernel.drop_attributes = lambda inode: kernel.dropped.append(inode) or True
    tree = KVTree(store=store, clock=hosts.clock, mount=TestMount())
    fs = file_system([shown(tree)], 1, Coherence(store, OPEN, kernel))
    store.observe(lambda _, events, __: fs.changes.on_change(events, own=False))
    top, _, _ = await fs.lookups.lookup(ROOT_INODE, b"kv")
    inode, _, _ = await fs.lookups.lookup(top, name, CALLER)
    if name == b"key":  # USER has no process, and so is judged only while the file is open
        await fs.files.open(inode, os.O_RDONLY, CALLER)
    kernel.clear()
    await outside.tree.setattr((await outside.stat(name)).ino, SetAttr(mode=mode), CALLER)
    return fs, kernel, inode


def test_a_node_alone_denies_the_open_of_a_key_that_another_entrance_has_closed() -> None:
    async def test(hosts: Hosts) -> None:
        fs, _, inode = await close_from_outside(hosts, b"key", 0o600)
        with pytest.raises(errors.AccessDenied):
            await fs.files.open(inode, os.O_RDONLY, USER)

    run(test)


def test_a_node_alone_queues_no_invalidation_that_could_overtake_a_folders_new_mode() -> None:
    async def test(hosts: Hosts) -> None:
        _, kernel, inode = await close_from_outside(hosts, b"folder", 0o700)
        assert inode in kernel.dropped
        assert inode not in dict(kernel.inodes)

    run(test)
