"""Describes the rows of files/ and of chunks to the store, which imports neither."""

from typing import Final

from aspenfs.chunks.core import references, rows
from aspenfs.features.files.core import layout, scopes
from aspenfs.state_machine.schema import RowSchema

SCHEMA: Final = RowSchema(
    reference_prefix=rows.CHUNK_PREFIX,
    counter_prefixes=layout.COUNTER_PREFIXES,
    named_chunks=rows.named_by,
    chunk_bytes=rows.extent_bytes,
    unguarded_chunks=references.unguarded,
    scope_of=scopes.inodes_changed_by,
)
