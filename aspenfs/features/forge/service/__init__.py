"""The parts of the forge that use the host's disk, run git, work in the background or answer control methods.

host.py                verifies and stores all incoming objects; spool.py holds them until then
pack_verification.py   verifies packs; with pack_reader.py (dulwich) and fsck.py
repository_cache.py    copies of repositories on disk, for git; with pack_cache.py and git_process.py
maintenance.py         schedules repack.py, garbage_collection.py (both use scratch.py) and mirrors.py
merge.py               merge commits for patches
rpc.py                 control methods for repositories; tracker_rpc.py for issues and patches
events.py              turns changes of rows into events
context.py             the dependencies of control methods, routes and background tasks
"""
