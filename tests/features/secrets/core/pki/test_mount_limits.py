"""A `max_lease_ttl` that was set for a mount bounds every certificate that the mount signs."""

from cryptography import x509

from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio

LATE = "2099-01-01T00:00:00Z"


@in_trio
async def test_no_certificate_outlives_the_limit_of_its_mount() -> None:
    secrets = await Secrets().init()

    async def write(path: str, **data: object) -> dict:
        return (await secrets("update", f"pki/{path}", data)).data

    def hours(answer: dict) -> float:
        end = x509.load_pem_x509_certificate(answer["certificate"].encode()).not_valid_after_utc
        return (end.timestamp() - secrets.clock.time_ns() // 10**9) / 3600

    issuer = {"common_name": "R", "key_type": "ec"}
    root = await write("root/generate/internal", **issuer, ttl="87600h")
    csr = (await write("intermediate/generate/internal", **issuer))["csr"]
    await write("roles/long", allow_any_name=True, key_type="ec", max_ttl="1000h")
    await write("roles/fixed", allow_any_name=True, key_type="ec", not_after=LATE)
    leaf = {"common_name": "a.example.com"}
    assert (hours(root), hours(await write("issue/long", **leaf, ttl="1000h"))) == (87600, 1000)

    await secrets("update", "sys/mounts/pki/tune", {"max_lease_ttl": "100h"})
    for path, data in (
        ("issue/long", {**leaf, "ttl": "1000h"}),
        ("issue/long", {**leaf, "not_after": LATE}),
        ("issue/fixed", leaf),
        ("sign-verbatim", {"csr": csr, "ttl": "1000h"}),
        ("root/sign-intermediate", {"csr": csr, "common_name": "I", "ttl": "1000h"}),
        ("root/sign-self-issued", {"certificate": root["certificate"]}),
        ("root/generate/internal", {**issuer, "ttl": "1000h"}),
    ):
        answer = await secrets("update", f"pki/{path}", data)
        assert hours(answer.data) == 100, path
        assert any("longer than permitted" in warning for warning in answer.warnings), path


@in_trio
async def test_a_role_whose_lifetime_the_mount_shortens_warns_when_written_and_used() -> None:
    secrets = await Secrets().init()

    async def warnings(path: str, **data: object) -> str:
        return " ".join((await secrets("update", path, data)).warnings)

    await warnings("pki/root/generate/internal", common_name="R", key_type="ec", ttl="87600h")
    role = {"allow_any_name": True, "key_type": "ec", "ttl": "8760h"}
    assert "to 768h0m0s: set the role's max_ttl" in await warnings("pki/roles/year", **role)
    assert '"8760h0m0s" is longer than permitted' in await warnings("pki/issue/year", common_name="a")
    assert not await warnings("pki/roles/year", **role, max_ttl="8760h")
    assert not await warnings("pki/issue/year", common_name="a")
    await warnings("sys/mounts/pki/tune", max_lease_ttl="100h")
    assert "to 100h0m0s: raise the engine's" in await warnings("pki/roles/year", **role, max_ttl="8760h")

    await warnings("sys/mounts/ssh", type="ssh")
    await warnings("ssh/config/ca", key_type="ed25519")
    await warnings(
        "ssh/roles/year", key_type="ca", allow_user_certificates=True, allowed_users="*", ttl="8760h"
    )
    assert '"768h0m0s"' in await warnings("ssh/issue/year", key_type="ed25519", valid_principals="ann")
