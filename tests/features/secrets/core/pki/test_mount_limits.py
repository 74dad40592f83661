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
        assert hours(await write(path, **data)) == 100, path
