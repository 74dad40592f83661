"""Exports, and the client mounts that use them (docs/clients.md, docs/dev/design/clients.md).

A member runs its clients' calls, its own mount and Raft on one loop. A busy voter slows every commit, so many
clients belong on learners. Learners add only read throughput, since each change still passes the leader. The
bounds on a client hold for each connection, and a token may have many.
"""
