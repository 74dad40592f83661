"""The daemon denies what the kernel has allowed by the former mode or owner of a file."""

import os

import pytest

from aspenfs import errors
from aspenfs.host.local_user import GROUP_OBJ, OTHER, USER_OBJ
from aspenfs.vfs import acl
from aspenfs.vfs.inodes import ROOT_INODE
from aspenfs.vfs.tree import Now, SetAttr
from tests.coherence.mounts import Mount, with_mounts
from tests.support.coherence.hosts import Hosts
from tests.support.files.volumes import CALLER
from tests.support.trees.subject import User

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
