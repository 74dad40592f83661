"""A program that reads a pack with dulwich. `pack_verification.py` runs it with resource limits.

index PACK TARGET    verifies the pack and writes its index, for a host without git
links PACK TARGET    writes the ids of the objects outside the pack that its objects name, 20 bytes each
"""

import sys
import zlib
from typing import BinaryIO

from dulwich.object_format import SHA1
from dulwich.pack import PackData, UnpackedObjectIterator, write_pack_index_v2

from aspenfs.features.forge.core.objects.links import links_out_of
from aspenfs.features.forge.core.objects.loose import OBJECT_BYTES_MAX
from aspenfs.features.forge.core.objects.pack_format import OFS_DELTA, REF_DELTA, GitObject, read_entry
from aspenfs.features.forge.core.objects.small_packs import ENTRY_HEAD_BYTES, HEADER_BYTES, delta_result_size
from aspenfs.features.forge.core.rows import OBJECT_BYTES


def _check_layout(file: BinaryIO, count: int) -> None:
    """Adds the checks that dulwich omits: object sizes before allocation, and no bytes before the trailer."""
    offset = HEADER_BYTES
    for _ in range(count):
        file.seek(offset)
        entry = read_entry(file.read(ENTRY_HEAD_BYTES))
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
                raise ValueError(f"the object at offset {offset} does not have the size that it states")
            if entry.type in (OFS_DELTA, REF_DELTA):
                delta.append(plain)
        if delta:
            _check_size(delta_result_size(b"".join(delta)))
        offset = file.tell() - len(stream.unused_data)
    file.seek(offset)
    if len(file.read(OBJECT_BYTES + 1)) != OBJECT_BYTES:
        raise ValueError("the checksum does not follow the last object")


def _check_size(size: int) -> None:
    if size > OBJECT_BYTES_MAX:
        raise ValueError(f"an object inflates to {size} bytes, more than {OBJECT_BYTES_MAX}")


def main(job: str, pack: str, target: str) -> None:
    with PackData(pack, SHA1) as data, open(target, "wb") as output:
        if job == "links":
            objects = (
                GitObject(one.obj_type_num or 0, b"".join(one.obj_chunks or ()))
                for one in UnpackedObjectIterator.for_pack_data(data)
            )
            output.writelines(links_out_of(objects))
            return
        data.check()
        with open(pack, "rb") as file:
            _check_layout(file, len(data))
        entries = data.sorted_entries()  # raises if a delta has no base
        write_pack_index_v2(output, entries, data.get_stored_checksum())


if __name__ == "__main__":
    main(*sys.argv[1:])
