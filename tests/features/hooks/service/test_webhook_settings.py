"""The settings of webhooks, against receivers and a proxy on loopback, with secrets in memory."""

import ssl
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.hooks.core.declaration import parse
from aspenfs.features.hooks.core.delivery import DeliveryOutcome, HookDelivery
from aspenfs.features.hooks.service import webhook
from aspenfs.features.hooks.service.forward import ForwardLink
from aspenfs.features.hooks.service.handlers import HookHandlers
from tests.support.events.hooking import receiving
from tests.support.secrets.cores import Secrets
from tests.support.web.proxy import proxying


def deliver(directory: Path, fields: str, allow: str = "127.0.0.1", **values: str) -> DeliveryOutcome:
    """Sends one event by a webhook with these fields. The secret `secret/NAME` holds each of `values`."""
    host_file, certificate = directory / "hooks.toml", directory / "receiver.pem"
    host_file.touch(0o600)
    host_file.write_text(f'webhook.allow = ["{allow}"]\nwebhook.ca_file = "{certificate}"')
    if "secret = " not in fields.replace("_secret", ""):
        fields = f'secret = "secret/key"\n{fields}'

    async def main() -> DeliveryOutcome:
        secrets = await Secrets().init()
        for name, value in {"key": "new", **values}.items():
            await secrets("update", f"secret/data/{name}", {"data": {"value": value}})
        await secrets("update", "sys/mounts/flat", {"type": "kv", "options": {"version": "1"}})
        await secrets("update", "flat/key", {"value": "old"})
        resources = Mock(options={"hooks": str(host_file)}, status=lambda: {"mountpoint": "/m"})
        hook = parse(f'events = ["kv.*"]\n[webhook]\n{fields}')
        send = await HookHandlers(resources, secrets.core, Mock()).prepare(hook, ForwardLink())
        return await send(HookDelivery("h", StreamEvent("kv.write", "kv/a", {}, 7), 1, 1, "series"))

    return trio.run(main)


def test_each_key_signs_and_headers_come_from_the_hook_and_from_secrets(tmp_path: Path) -> None:
    with receiving(tmp_path, has_tls=False) as receiver:
        fields = (
            f'url = "http://127.0.0.1:{receiver.server_port}/in"\nsecret = ["secret/key", "flat/key"]\n'
            'headers.Content-Type = "application/json"\nsecret_headers.Authorization = "secret/bearer"'
        )
        assert deliver(tmp_path, fields, bearer="Bearer abc\r\n") == DeliveryOutcome()
        with pytest.raises(errors.NotPermitted, match="one line of ASCII"):
            deliver(tmp_path, fields, bearer="a\r\nhost: b")
        with pytest.raises(errors.NotPermitted, match="without TLS"):
            deliver(tmp_path, fields, allow="127.0.0.1:1", bearer="a")
    ((_, headers, body, _),) = receiver.received.queue
    signed = headers["webhook-id"], int(headers["webhook-timestamp"]), body
    signatures = [webhook.signature(key, *signed) for key in (b"new", b"old")]
    assert headers["webhook-signature"].split() == signatures
    assert (headers["authorization"], headers["content-type"]) == ("Bearer abc", "application/json")


def test_a_hook_chooses_the_statuses_that_are_final_and_those_that_pause_it(tmp_path: Path) -> None:
    with receiving(tmp_path, has_tls=False) as receiver:
        fields = f'url = "http://127.0.0.1:{receiver.server_port}"\ndead_on = [404]\npause_on = [410]'
        receiver.answers = [(400, {}), (404, {}), (410, {})]
        outcomes = [deliver(tmp_path, fields) for _ in range(3)]
    assert [(one.is_final, one.pauses) for one in outcomes] == [(False, False), (True, False), (False, True)]


def test_a_receiver_is_away_if_it_cannot_be_reached_or_its_proxy_says_so(tmp_path: Path) -> None:
    statuses = {429: True, 500: False, 502: True, 503: True, 504: True, 404: False}
    with receiving(tmp_path, has_tls=False) as receiver:
        fields = f'url = "http://127.0.0.1:{receiver.server_port}"'
        receiver.answers = [(status, {}) for status in statuses]
        assert {status: deliver(tmp_path, fields).is_away for status in statuses} == statuses
        assert deliver(tmp_path, fields.replace("http:", "https:")).is_away


def test_nothing_of_a_secret_url_reaches_an_outcome_or_a_refusal(tmp_path: Path) -> None:
    fields, texts = 'url_secret = "secret/url"', []
    with receiving(tmp_path) as receiver:
        url = f"https://ann:word@127.0.0.1:{receiver.server_port}/in?token=T0KEN"
        receiver.answers = [(404, {"content-length": "15"}), (301, {"location": "/T0KEN"})]
        receiver.body = b"no /in?t=T0KEN."
        texts += [deliver(tmp_path, fields, url=url) for _ in range(2)]
        texts.append(deliver(tmp_path, fields, "127.1", url=url.replace("127.0.0.1", "127.1")))
        path, headers, *_ = receiver.received.get()
    assert (path, headers["authorization"]) == ("/in?token=T0KEN", "Basic YW5uOndvcmQ=")
    assert ["404" in texts[0].error, "301" in texts[1].error, "CERTIFICATE" in texts[2].error] == [True] * 3
    for wrong in (url.replace("127.0.0.1", "127.1"), "https://127.0.0.1:T0KEN/", "T0KEN"):
        with pytest.raises(errors.NotPermitted) as refusal:
            deliver(tmp_path, fields, url=wrong)
        texts.append(refusal.value)
    assert not [word for word in ("T0KEN", "word", "127.") if word in repr(texts)]


def test_a_receiver_that_requires_a_client_certificate_gets_it(tmp_path: Path) -> None:
    with receiving(tmp_path) as receiver:
        receiver.context.verify_mode = ssl.CERT_REQUIRED
        receiver.context.load_verify_locations(receiver.certificate)
        url = f'url = "https://127.0.0.1:{receiver.server_port}"'
        fields = f'{url}\ncertificate_secret = "secret/client"'
        assert deliver(tmp_path, url).error
        assert deliver(tmp_path, fields, client=receiver.certificate.read_text()) == DeliveryOutcome()
        with pytest.raises(errors.NotPermitted, match="its key in PEM"):
            deliver(tmp_path, fields, client="none")


def test_a_proxy_carries_requests_but_opens_no_address_that_the_host_forbids(tmp_path: Path) -> None:
    with receiving(tmp_path) as receiver, proxying() as proxy:
        near, far = (f"127.0.0.1:{one.server_port}" for one in (proxy, receiver))
        login, hidden = f"http://ann:p%40ss@{near}", 'proxy_secret = "secret/proxy"'
        for scheme in ("https", "http"):
            assert (
                deliver(tmp_path, f'url = "{scheme}://{far}/in"\n{hidden}', proxy=login) == DeliveryOutcome()
            )
        assert "HTTP 407" in deliver(tmp_path, f'url = "https://{far}"\nproxy = "http://{near}"').error
        for allowed, words in ((near, "no public address"), (far, "without TLS")):
            with pytest.raises(errors.NotPermitted, match=words):
                deliver(tmp_path, f'url = "https://{far}"\n{hidden}', allowed, proxy=login)
    assert proxy.paths == [far, f"http://{far}/in", far]
    ((path, headers, *_),) = receiver.received.queue
    assert (path, "proxy-authorization" in headers) == ("/in", False)
