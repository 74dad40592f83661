"""Content-addressed chunks in segment files on this node's disk (docs/dev/design/chunks.md).

Start with `store.py`. This folder is pure: it reaches the disk only through `seams.py`.

These alternatives were rejected:

- *Preallocated segments*: every byte would be written twice.
- *A dict from digest to location*: 150 bytes a chunk, and a pause each time it doubles.
- *Sorted tables on disk, searched segment by segment*: less memory, but each `put` of new data looks for an
  absent chunk, which would cost a search in each of thousands of segments.
- *A file with the synced position*: a second file to sync each time. The field *synced* in each record costs
  four bytes.
- *Continuing the last segment after a restart*: fewer small segments to merge. But it needs a truncation that
  is durable before the first append, or an old record could reappear after a new, shorter one.
"""
