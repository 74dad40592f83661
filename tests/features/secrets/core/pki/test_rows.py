"""Rows as another release has written them: nodes of two releases share a mount during an upgrade."""

from typing import Any

import msgpack
from cryptography import x509

from tests.features.secrets.core.pki.place import Place, certificate
from tests.support.secrets.engines import run


def _with_more(value: Any) -> Any:
    """Every record has one field more, as a later release may write it."""
    if isinstance(value, dict):
        more = {} if all(len(str(name)) == 36 for name in value) else {"new": 1}  # by id, or a record
        return {**{name: _with_more(item) for name, item in value.items()}, **more}
    return value


def test_fields_of_a_later_release_are_left_out() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        made = await place.write("issue/web", common_name="a.example.com")
        await place.write("revoke", serial_number=made["serial_number"])
        await place.body("crl")
        await place.ask("update", "tidy", tidy_cert_store=True)
        storage = place.bench.storage
        for path in [path for path in storage.walk() if path.split("/")[0] in ("ca", "role", "tidy")]:
            entry = await storage.get(path)
            assert entry is not None
            await storage.commit({path: msgpack.packb(_with_more(msgpack.unpackb(entry.value)))})
        for path in [path for path in storage.walk() if path.startswith(("revoked/", "crl/"))]:
            entry = await storage.get(path)
            assert entry is not None
            if entry.value:
                await storage.commit({path: msgpack.packb([*msgpack.unpackb(entry.value), "new"])})

        other = Place(place.bench)
        assert (await other.read("tidy-status"))["state"] == "Finished"
        assert (await other.read(f"cert/{made['serial_number']}"))["revocation_time"] > 0
        await other.write("issue/web", common_name="b.example.com")
        (revoked,) = x509.load_der_x509_crl(await other.body("crl"))
        assert revoked.serial_number == certificate(made["certificate"]).serial_number

    run(main)
