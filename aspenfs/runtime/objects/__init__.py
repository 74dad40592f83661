"""Chunks in an object store, with the local disk as their cache (docs/design/objects.md).

service     Objects: what the daemon calls; it loads the rest once the cluster has an object store
tier        connects the parts below, and decides who waits
format      the bytes of an object                  rows        what the state records about objects
catalog     writes and reads objects with their rows
uploading   packs new chunks into objects           backlog     the leader uploads what no writer does
reading     ranged requests and read-ahead          cache       evicts chunks from the disk
collecting  deletes, repacks and moves objects      strays      objects without a row
verifying   `aspen check`                           salvaging   rebuilds damaged rows
generations recognizes an old copy of the state
bypass      lets large chunks skip the other nodes
"""
