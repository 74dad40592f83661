"""The certificate for HTTPS renews itself. OpenSSL judges it, at the time of the test's clock."""

import subprocess

from aspenfs.features.setup.service import choices
from aspenfs.features.setup.service.certificate import HostCertificate, create_authority
from aspenfs.web.certificate import ReloadingCertificate
from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio
from tests.support.wrong_clock import just_jumped

DAY_MS = 86_400_000


@in_trio
async def test_it_is_renewed_after_half_its_life_a_new_address_and_damage(tmp_path, monkeypatch):
    interfaces = []
    monkeypatch.setattr("aspenfs.host.interfaces.own_addresses", lambda: interfaces)
    secrets, file, addresses = await Secrets().init(), tmp_path / "https.pem", ["192.0.2.1", "2001:db8::1"]
    chosen = choices.Choices(https_names=["Git.example.org"], host_name="A_1.lan", certificate=str(file))
    choices.write(tmp_path, chosen)
    certificate = HostCertificate(secrets.core, tmp_path, lambda: addresses)
    await create_authority(secrets.core, "demo")
    (tmp_path / "ca").write_bytes((await secrets("read", "aspen-https/ca/pem")).body)
    await certificate.issue()
    served = ReloadingCertificate(str(file), str(file))
    assert await served.requesting_context() is not served.context

    def is_valid():
        verify = f"openssl verify -x509_strict -purpose sslserver -attime {secrets.clock.time_ns() // 10**9}"
        verify += f" -verify_hostname git.example.org -verify_ip {addresses[0]} -CAfile ca https.pem"
        return subprocess.run(verify.split(), cwd=tmp_path, check=False).returncode == 0

    async def is_renewed(after_days=0):
        secrets.clock.advance_ms(after_days * DAY_MS)
        before = file.read_bytes()
        await certificate.renew_if_due()
        return file.read_bytes() != before

    assert (await is_renewed(44), is_valid()) == (False, True)
    secrets.core.clock = just_jumped(secrets.clock)
    assert not await is_renewed()
    secrets.core.clock = secrets.clock
    assert (await is_renewed(2), await is_renewed(), is_valid()) == (True, False, True)
    addresses[0] = "192.0.2.2"
    assert (is_valid(), await is_renewed(), is_valid()) == (False, True, True)
    interfaces.append("198.51.100.1")
    assert (await is_renewed(), await is_renewed()) == (True, False)
    file.write_text("damaged")
    assert (await is_renewed(), is_valid()) == (True, True)

    await secrets("update", "sys/seal")
    assert (await is_renewed(100), is_valid()) == (False, False)
    assert "sealed" in certificate.warnings()[0].cause
    await secrets("update", "sys/unseal", {"key": secrets.shares[0]})
    await secrets("delete", "aspen-https/roles/hosts")
    assert not await is_renewed()
    assert "unknown role" in certificate.warnings()[0].cause
    await create_authority(secrets.core, "demo")
    assert (await is_renewed(), is_valid(), certificate.warnings()) == (True, True, [])
