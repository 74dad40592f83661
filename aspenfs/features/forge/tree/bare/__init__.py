"""The directory forge/NAME.git/: a bare repository that git uses by path (docs/dev/design/forge.md).

Git refuses a repository whose top directory belongs to another user. An inode for each user does not solve
that: when a name leads to another inode, or its lookup fails, the kernel detaches the former one, and
getcwd(2) fails for every git that works in it. So all users share the inodes, and the daemon checks the
policy at each lookup, open and change.

1. The directories show their last visitor as the owner, and the kernel caches that.
2. Git looks up `HEAD` before it checks the owner. If the caller is another user, the daemon drops the cached
   attributes before it answers.
3. While two users have visited within a minute, the attributes of the top directory are not cached, and each
   GETATTR names its caller as the owner. The mode is 0777 then, because the kernel checks one user's call
   against attributes that it may have received for another.
4. They are never cached for a repository that not everybody may read, and GETATTR refuses other users.

Libraries differ from git in three ways:

- libgit2: it names the index before the pack, so the index waits on the host; the pack is stored when it gets
  its name.
- dulwich, JGit: they name a pack after its sorted object ids. It is stored under its checksum, and the host
  resolves the other name for the latest 200 such packs.
- dulwich: it assumes that a packed ref without a peeled line is not a tag, so `packed-refs` is fully peeled,
  unless an object cannot be read.
"""
