"""Replicates chunks between the nodes of a cluster, outside the Raft log.

It pushes new chunks to a majority, fetches missing ones and finds unreferenced ones. Start with
`replicator.py`; the protocol is in docs/dev/design/chunks.md.

These alternatives were rejected:

- *A barrier of all nodes before a chunk is deleted*: a node that is down for a week would make all nodes keep
  a week's garbage.
- *Pins that end when the name is applied*: saves memory, but every log entry would have to tell two writers
  of one chunk apart. 110 bytes for two minutes are cheaper.
- *Asking `blob.have` before every push*: one more round trip for new data, which is nearly all.
- *A grace period after the count became 0, in place of the compare*: a follower that lags may propose from a
  state of any age.
"""
