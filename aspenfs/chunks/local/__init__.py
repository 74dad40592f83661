"""Content-addressed chunks in segment files on this node's disk (docs/dev/design/chunks.md).

store          ChunkStore: put, get, has, delete, sync; start here
compaction     reclaims the space of deleted chunks, in small steps
check          verifies every chunk against its digest, for `aspen check`
segments       appending to segments, and syncing, sealing and removing them
segment_files  file handles, tables and reading records
scan           rebuilds a segment's table from its records
index          the location of each chunk, in little memory
cache          recently read and verified chunks
format         the bytes on disk
"""
