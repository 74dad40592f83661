"""Speaks the FUSE protocol with the kernel: requests, replies and notifications.

Start with `operations.py`. This file imports `tap`, which must be loaded before pyfuse3.

The code relies on the following behaviour of Linux (fs/fuse, and tests on 6.18):

- WRITE, FALLOCATE and SETATTR of the size of one file arrive one after the other, because the kernel holds
  the inode's lock. CREATE, UNLINK, RENAME and other changes of a directory hold the directory's lock until
  they are answered; lookups and listings share it (FUSE_PARALLEL_DIROPS).
- ENOSYS to OPENDIR, FLUSH, FALLOCATE, LSEEK, COPY_FILE_RANGE, TMPFILE, STATX and others counts for the whole
  mount until it is unmounted. That would hold for OPEN too: the kernel would open every file without the
  daemon. So OPEN always gets an answer.
- After the answer to CREATE the kernel treats the file as the caller's own and checks no permission, though
  another node may have created it a moment before.
- The kernel requests `security.capability` before the first write to a file.
- A write through the page cache is split at 1 MiB, and at the end of a page if it begins inside one. Data
  written through a shared mapping arrives as WRITE, with any handle that is open for writing, even one with
  O_APPEND; a flag in the request tells it from an append.
- syncfs(2), and flock(2) on a directory, send nothing to the daemon.
- Linux checks owners and modes of its cached inode. Through a descriptor it never refreshes them.
- rename(2) over a file is atomic for programs that open the name only if the replaced inode stays until the
  kernel has forgotten it.
- After an asynchronous O_DIRECT write the kernel keeps the cached pages of that range. So aspenfs does not
  offer asynchronous direct I/O (FUSE_ASYNC_DIO).

Waking an idle CPU takes 25 to 60 µs, longer than the daemon needs for most requests. A client and a daemon on
one CPU are 1.5 to 2.5 times as fast as on two.
"""

try:
    from aspenfs.fuse import tap as tap
except (AttributeError, ValueError) as error:  # ctypes raises these for a missing function or variable
    if "undefined symbol" not in str(error):
        raise
    raise SystemExit(
        f"the compiled part of aspenfs is outdated: {error}\n"
        "next step: in a checkout, run tools/up --install; elsewhere, install aspenfs again with pip"
    ) from None
