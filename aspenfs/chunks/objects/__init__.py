"""Keeps chunks in an object store, with the local disk as their cache (docs/dev/design/objects.md).

service         ObjectService: the daemon's interface; loads the rest once the cluster has an object store
tier            connects the parts below, and decides when callers wait
format          the bytes of an object
rows            the rows of the state that describe objects
catalog         writes and reads objects together with their rows
uploader        packs new chunks into objects
backlog         the leader uploads the chunks that no writer has queued
bypass          lets large chunks skip replication to the other nodes
reader          ranged requests and read-ahead
cache           evicts uploaded chunks from the disk
collector       deletes, repacks and moves objects
orphan_objects  finds and deletes objects without a row
generations     keeps an old copy of the state from deleting objects
check           verifies the objects, for `aspen check`
row_repair      rebuilds damaged rows
"""
