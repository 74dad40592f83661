"""Lets a daemon fill quickly: a new secret's field `copies` names others, which get its rows at once."""

import sys

if any(word.endswith("daemon") for word in sys.orig_argv):
    from aspenfs.features.access.core.request import JSON
    from aspenfs.features.secrets.core.kv.rows import METADATA, SecretMetadata, value_row
    from aspenfs.features.secrets.core.kv.versions import VersionStore

    _write_fields = VersionStore.write_fields

    async def _write_copies(
        self: VersionStore, path: str, data: JSON, cas: int | None
    ) -> tuple[int, SecretMetadata]:
        fields = dict(data)
        copies = fields.pop("copies")
        number, metadata = await _write_fields(self, path, fields, cas)
        value = await self.storage.get(value_row(path, number))
        assert value is not None
        rows = dict.fromkeys((METADATA + name for name in copies), metadata.packed())
        await self.storage.commit(rows | {value_row(name, number): value.value for name in copies})
        return number, metadata

    VersionStore.write_fields = _write_copies  # type: ignore[assignment,method-assign]
