"""A program that reads a pack with dulwich. `pack_verification.py` runs it with resource limits.

index PACK TARGET [FORMAT]    verifies the pack and writes its index, for a host without git
links PACK TARGET [FORMAT]    writes the ids of the objects outside the pack that its objects name, in bytes
"""

import sys
import zlib
from typing import BinaryIO

from dulwich.object_format import get_object_format
from dulwich.pack import PackData, UnpackedObjectIterator, write_pack_index_v2

from aspenfs.features.forge.core.formats import FORMATS, SHA1, ObjectFormat
from aspenfs.features.forge.core.objects.links import links_out_of
from aspenfs.features.forge.core.objects.loose import OBJECT_BYTES_MAX
from aspenfs.features.forge.core.objects.pack_format import (
    ENTRY_HEAD_BYTES,
    OFS_DELTA,
    REF_DELTA,
    GitObject,
    read_entry,
)
from aspenfs.features.forge.core.objects.small_packs import HEADER_BYTES, delta_result_size


def _check_layout(file: BinaryIO, count: int, object_format: ObjectFormat) -> None:
    """Adds the checks that dulwich omits: object sizes before allocation, and no bytes before the trailer."""
    offset = HEADER_BYTES
    for _ in range(count):
        file.seek(offset)
        entry = read_entry(file.read(ENTRY_HEAD_BYTES), object_format)
        _check_size(entry.size)
        file.seek(offset + entry.length)
        stream = zlib.decompressobj()
        left = entry.size
        delta = []
        while not stream.eof:
            data = file.read(4096)
            plain = stream.decompress(data)
            left -= len(plain)
            if not data or left < 0:
                raise ValueError(f"the object at offset {offset} does not have its declared size")
            if entry.type in (OFS_DELTA, REF_DELTA):
                delta.append(plain)
        if delta:
            _check_size(delta_result_size(b"".join(delta)))
        offset = file.tell() - len(stream.unused_data)
    file.seek(offset)
    if len(file.read(object_format.id_bytes + 1)) != object_format.id_bytes:
        raise ValueError("the checksum does not follow the last object")


def _check_size(size: int) -> None:
    if size > OBJECT_BYTES_MAX:
        raise ValueError(f"an object inflates to {size} bytes, more than the limit of {OBJECT_BYTES_MAX}")


def main(job: str, pack: str, target: str, format_name: str = SHA1.name) -> None:
    object_format = FORMATS[format_name]
    with PackData(pack, get_object_format(format_name)) as data, open(target, "wb") as output:
        if job == "links":
            objects = (
                GitObject(entry.obj_type_num or 0, b"".join(entry.obj_chunks or ()))
                for entry in UnpackedObjectIterator.for_pack_data(data)
            )
            output.writelines(links_out_of(objects, object_format))
            return
        data.check()
        with open(pack, "rb") as file:
            _check_layout(file, len(data), object_format)
        entries = data.sorted_entries()  # raises if a delta has no base
        write_pack_index_v2(output, entries, data.get_stored_checksum())


if __name__ == "__main__":
    main(*sys.argv[1:])
