"""Revocation, CRLs and tidy: nothing that was revoked is missing, whoever does what at the same time."""

from collections.abc import Mapping, Sequence
from typing import Any

import pytest
import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core.storage import SealedStorage, StorageEntry
from aspenfs.features.secrets.core.pki import PkiEngine
from aspenfs.features.secrets.core.pki.authority import key_identifier, signer_id
from aspenfs.features.secrets.core.pki.handlers import revocation
from aspenfs.features.secrets.core.pki.mount import serial_path
from tests.features.secrets.core.pki.place import Place, certificate
from tests.support.secrets.engines import run
from tests.support.trio_loop import in_trio


def serials(crl: bytes) -> set[int]:
    return {one.serial_number for one in x509.load_der_x509_crl(crl)}


def number(crl: bytes) -> int:
    found = x509.load_der_x509_crl(crl).extensions
    return found.get_extension_for_class(x509.CRLNumber).value.crl_number


async def issued(place: Place, role: str = "web") -> tuple[str, int]:
    """A serial number as people see it, and as it is."""
    made = await place.write(f"issue/{role}", common_name="a.example.com")
    return made["serial_number"], certificate(made["certificate"]).serial_number


def test_a_serial_number_is_read_as_people_paste_it_and_revoking_twice_changes_nothing() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        serial, plain = await issued(place)
        first = await place.write("revoke", serial_number=f" {serial.upper().replace(':', '-')}\n")
        place.pass_s(60)
        assert await place.write("revoke", serial_number=serial) == first
        assert first["revocation_time_rfc3339"].startswith("20")
        assert serials(await place.body("crl")) == {plain}
        assert (await place.read(f"cert/{serial}"))["revocation_time"] == first["revocation_time"]
        assert (await place.ask("list", "certs/revoked")).data == {"keys": [serial]}
        assert len(((await place.ask("list", "certs")).data or {})["keys"]) == 2

    run(main)


def test_whoever_has_the_private_key_may_revoke() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        own, other = [await place.write("issue/web", common_name="a.example.com") for _ in range(2)]
        with pytest.raises(errors.InvalidArgument, match="does not match"):
            await place.write(
                "revoke-with-key", certificate=own["certificate"], private_key=other["private_key"]
            )
        named = {"serial_number": own["serial_number"]}
        await place.write("revoke-with-key", private_key=own["private_key"], **named)
        assert serials(await place.body("crl")) == {certificate(own["certificate"]).serial_number}

    run(main)


def test_what_can_not_be_revoked_is_refused() -> None:
    async def main() -> None:
        place, other = Place(), Place(mount=b"mount--2")
        root = await place.with_root()
        await other.with_root(common_name="Example Root")
        foreign = await other.write("issue/web", common_name="a.example.com")
        for data, message in (
            ({}, "either serial_number or certificate"),
            ({"serial_number": "xy"}, "serial_number"),
            ({"serial_number": "12:34"}, "certificate with serial 12:34 not found."),
            ({"certificate": foreign["certificate"]}, "no issuer of this mount has signed it"),
            ({"serial_number": root["serial_number"]}, "to its own CRL is not allowed"),
        ):
            with pytest.raises(errors.InvalidArgument) as caught:
                await place.write("revoke", **data)
            assert message in str(caught.value)
        serial, _ = await issued(place)
        place.pass_s(3601)
        response = await place.ask("update", "revoke", serial_number=serial)
        assert "already expired" in response.warnings[0]
        assert serials(await place.body("crl")) == set()

    run(main)


def test_an_issuer_that_is_revoked_signs_nothing_and_is_on_the_crl_of_its_issuer() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root(issuer_name="root")
        request = await place.write("intermediate/generate/internal", common_name="Below", key_type="ec")
        signed = await place.write("root/sign-intermediate", csr=request["csr"])
        await place.write("intermediate/set-signed", certificate=signed["certificate"])
        below = (await place.issuer_ids())["Below"]
        await place.write(f"issuer/{below}/issue/web", common_name="a.example.com")
        shown = await place.write(f"issuer/{below}/revoke")
        assert shown["revoked"]
        with pytest.raises(errors.InvalidArgument, match="since it was revoked"):
            await place.write(f"issuer/{below}/issue/web", common_name="a.example.com")
        with pytest.raises(errors.InvalidArgument, match="was revoked"):
            await place.ask("patch", f"issuer/{below}", usage="issuing-certificates")
        assert serials(await place.body("crl")) == {certificate(signed["certificate"]).serial_number}
        assert serials(await place.body(f"issuer/{below}/crl/der")) == set()
        assert (await place.ask("update", "issuer/root/revoke")).warnings

    run(main)


# --- CRLs ---


def test_a_crl_stays_the_same_until_something_is_revoked_or_it_ends() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        first = await place.body("crl")
        place.pass_s(3600)
        assert await place.body("crl") == first
        serial, plain = await issued(place)
        await place.write("revoke", serial_number=serial)
        second = await place.body("crl")
        assert number(second) > number(first)
        place.pass_s(61 * 3600)  # the expiry is 72 h, the grace period 12 h
        third = x509.load_der_x509_crl(await place.body("crl"))
        assert third.next_update_utc is not None
        assert (third.next_update_utc - third.last_update_utc).total_seconds() == 72 * 3600
        assert {one.serial_number for one in third} == {plain}
        await place.read("crl/rotate")
        assert number(await place.body("crl")) > number(second) + 1

    run(main)


@pytest.mark.parametrize("key_type", ["ec", "ed25519", "rsa"])
def test_two_nodes_give_out_the_same_bytes(key_type: str) -> None:
    async def main() -> None:
        place = Place()
        await place.with_root(key_type=key_type)
        other = Place(place.bench)
        for _ in range(3):
            await place.write("revoke", serial_number=(await issued(other))[0])
            assert serials(await place.body("crl"))  # built bit by bit here, and all at once there
        assert await place.body("crl") == await other.body("crl")
        assert len(serials(await other.body("crl"))) == 3

    run(main)


def test_a_crl_that_is_encoded_in_several_pieces_is_whole() -> None:
    async def main() -> None:
        place = Place()
        root = certificate((await place.with_root())["certificate"])
        signer = signer_id(root.subject, key_identifier(root))
        for plain in range(1, 11_001):
            await revocation.record(place.engine.mount, serial_path(plain), signer, {})
        found = x509.load_der_x509_crl(await place.body("crl"))
        assert {one.serial_number for one in found} == set(range(1, 11_001))
        assert found.is_signature_valid(root.public_key())  # type: ignore[arg-type]  # that of a root

    run(main)


def test_with_auto_rebuild_deltas_hold_what_the_complete_crl_does_not() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        old, old_plain = await issued(place)
        new, new_plain = await issued(place)
        await place.write("revoke", serial_number=old)
        assert serials(await place.body("crl/delta")) == set()
        await place.write("config/crl", auto_rebuild=True, enable_delta=True, delta_rebuild_interval="10m")
        complete = await place.body("crl")
        assert serials(complete) == {old_plain}
        assert serials(await place.body("crl/delta")) == set()
        await place.write("revoke", serial_number=new)
        assert serials(await place.body("crl/delta")) == set(), "not before ten minutes have passed"
        place.pass_s(601)
        delta = x509.load_der_x509_crl(await place.body("crl/delta"))
        assert {one.serial_number for one in delta} == {new_plain}
        base = delta.extensions.get_extension_for_class(x509.DeltaCRLIndicator)
        assert base.critical
        assert base.value.crl_number == number(complete)
        assert await place.body("crl") == complete
        third, third_plain = await issued(place)
        await place.write("revoke", serial_number=third)
        await place.read("crl/rotate-delta")
        assert serials(await place.body("crl/delta")) == {new_plain, third_plain}
        await place.write("config/crl", enable_delta=False, auto_rebuild=False)
        assert serials(await place.body("crl")) == {old_plain, new_plain, third_plain}

    run(main)


def test_a_disabled_crl_is_signed_and_empty_and_forgets_nothing() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        serial, plain = await issued(place)
        await place.write("revoke", serial_number=serial)
        await place.write("config/crl", disable=True)
        assert serials(await place.body("crl")) == set()
        await place.write("config/crl", disable=False)
        assert serials(await place.body("crl")) == {plain}

    run(main)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ({"expiry": "soon"}, "expiry"),
        ({"expiry": "0s"}, "expiry"),
        ({"auto_rebuild": True, "auto_rebuild_grace_period": "72h"}, "auto_rebuild_grace_period"),
        ({"enable_delta": True}, "requires auto_rebuild"),
        ({"enable_delta": 1, "auto_rebuild": 1, "delta_rebuild_interval": "80h"}, "delta_rebuild_interval"),
    ],
)
def test_crl_settings_that_can_not_be_are_refused(data: dict[str, Any], message: str) -> None:
    async def main() -> None:
        place = Place()
        before = await place.read("config/crl")
        with pytest.raises(errors.InvalidArgument, match=message):
            await place.write("config/crl", **data)
        assert await place.read("config/crl") == before

    run(main)


# --- at the same time ---


class SlowStorage(SealedStorage):
    """Lets others run before each read and each commit, as a cluster does."""

    async def get_many(self, paths: Sequence[str]) -> list[StorageEntry | None]:
        await trio.lowlevel.checkpoint()
        found = await super().get_many(paths)
        await trio.lowlevel.checkpoint()
        return found

    async def commit(
        self, changes: Mapping[str, bytes | None], expected: Mapping[str, int] | None = None
    ) -> int:
        await trio.lowlevel.checkpoint()
        return await super().commit(changes, expected)


def test_nodes_that_issue_revoke_and_sign_crls_at_once_lose_nothing() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        nodes = [Place(place.bench) for _ in range(3)]
        for node in nodes:
            own: Any = node.bench.storage
            slow = SlowStorage(own._store, own._keys, own._entropy, bytes(16), b"mount--1")
            node.engine = PkiEngine(slow, node.bench.clock, node.bench.entropy)
        found: list[int] = []

        async def work(node: Place) -> None:
            for _ in range(15):
                serial, plain = await issued(node)
                await node.write("revoke", serial_number=serial)
                found.append(plain)
                assert plain in serials(await node.body("crl"))

        async with trio.open_nursery() as nursery:
            for node in nodes:
                for _ in range(3):
                    nursery.start_soon(work, node)
        assert len(set(found)) == 135, "a serial number was used twice"
        for node in nodes:
            assert serials(await node.body("crl")) == set(found)

    run(main)


def test_a_serial_number_that_another_node_has_used_is_not_used_again() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        _, first = await issued(place)
        numbers = iter([first, first, 4711])
        place.engine.mount.new_serial = lambda: next(numbers)  # type: ignore[method-assign]
        _, second = await issued(place)
        assert second == 4711

    run(main)


# --- tidy ---


def test_tidy_removes_what_has_expired_and_shortens_the_crl() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await place.role("long", ttl="1000h")
        for _ in range(45):
            await issued(place)
        old, _ = await issued(place)
        kept, kept_plain = await issued(place, "long")
        for serial in (old, kept):
            await place.write("revoke", serial_number=serial)
        place.pass_s(73 * 3600 + 10)
        before = number(await place.body("crl"))
        response = await place.ask("update", "tidy", tidy_cert_store=True)
        assert response.status == 202
        assert len(place.bench.storage.names("cert/")) == 3, "the root and those that were revoked"
        assert len(serials(await place.body("crl"))) == 2
        await place.ask("update", "tidy", tidy_revoked_certs=True)
        crl = await place.body("crl")
        assert serials(crl) == {kept_plain}
        assert number(crl) > before
        assert len(place.bench.storage.names("cert/")) == len(place.bench.storage.names("expiry/")) == 2
        status = await place.read("tidy-status")
        assert (status["state"], status["revoked_cert_deleted_count"]) == ("Finished", 1)

    run(main)


def test_auto_tidy_runs_when_its_interval_has_passed() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root()
        await issued(place)
        with pytest.raises(errors.InvalidArgument, match="no tidy operation is selected"):
            await place.write("config/auto-tidy", enabled=True)
        await place.write("config/auto-tidy", enabled=True, tidy_cert_store=True, safety_buffer="1h")
        await place.engine.tidy(0)
        assert len(place.bench.storage.names("cert/")) == 2
        place.pass_s(3 * 3600)
        await place.engine.tidy(0)
        assert len(place.bench.storage.names("cert/")) == 2, "the interval is twelve hours"
        place.pass_s(10 * 3600)
        await place.engine.tidy(0)
        assert len(place.bench.storage.names("cert/")) == 1
        assert (await place.read("config/auto-tidy"))["interval_duration"] == 43_200

    run(main)


def test_tidy_removes_issuers_that_expired_long_ago_but_not_the_default() -> None:
    async def main() -> None:
        place = Place()
        await place.with_root(ttl="1h")
        await place.write("root/generate/internal", common_name="Short", key_type="ec", ttl="1h")
        place.pass_s(3 * 3600)
        await place.ask("update", "tidy", tidy_expired_issuers=True, issuer_safety_buffer="1h")
        assert list(await place.issuer_ids()) == ["Example Root"]

    run(main)


@in_trio
async def test_a_revocation_after_2049_keeps_its_century() -> None:
    place = Place()
    place.pass_s(40 * 365 * 86_400)
    await place.with_root()
    issued = await place.write("issue/web", common_name="a.example.com")
    revoked = await place.write("revoke", serial_number=issued["serial_number"])
    [listed] = x509.load_der_x509_crl(await place.body("crl"))
    assert listed.revocation_date_utc.timestamp() == revoked["revocation_time"]


@in_trio
async def test_without_enable_delta_the_delta_crl_is_an_empty_one_of_the_current_crl() -> None:
    """`vault pki health-check` parses it."""
    place = Place()
    root = x509.load_pem_x509_certificate((await place.with_root())["certificate"].encode())
    for _ in range(2):
        issued = await place.write("issue/web", common_name="a.example.com")
        await place.write("revoke", serial_number=issued["serial_number"])
        delta = x509.load_pem_x509_crl((await place.read("issuer/default/crl/delta"))["crl"].encode())
        complete = x509.load_der_x509_crl(await place.body("crl"))
        assert (len(delta), delta.next_update_utc) == (0, complete.next_update_utc)
        assert delta.is_signature_valid(root.public_key())
        base = delta.extensions.get_extension_for_class(x509.DeltaCRLIndicator).value
        assert base.crl_number == complete.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number


@in_trio
async def test_rotating_delta_crls_warns_if_they_are_off() -> None:
    assert "enable_delta" in (await Place().ask("read", "crl/rotate-delta")).warnings[0]
