"""Our answers and fields beside those that `tools/stress vault --record` took from a real Vault."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import trio

from aspenfs.features.access.web.vault import VaultApi
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine import levels
from aspenfs.web.connection import HttpPeer
from tests.support.secrets.cores import Secrets
from tests.support.trio_loop import in_trio
from tools.stress_runs.vault_comparison import answers, intended, openapi, recorded


@in_trio
async def test_answers_differ_from_vaults_only_as_the_manual_says() -> None:
    """After a change of requests.txt, record again; a difference that is intended goes into the manual."""
    secrets = Secrets(entropy=SystemEntropy())  # counted bytes can give two root tokens the same text
    await secrets.core.store.require_level(levels.KNOWN)  # as a new cluster has it
    application = VaultApi(secrets.core)

    async def send(method: str, target: str, headers: Mapping[str, str], body: bytes) -> answers.Reply:
        path, _, query = target.encode().partition(b"?")
        scope = {
            "type": "http",
            "method": method,
            "raw_path": path,
            "query_string": query,
            "headers": [(name.lower().encode(), value.encode()) for name, value in headers.items()],
            "state": {"client": SimpleNamespace(peer=HttpPeer("127.0.0.1"))},
        }
        unread, sent = [{"type": "http.request", "body": body}], {}

        async def receive() -> Any:
            return unread.pop() if unread else await trio.sleep_forever()

        async def keep(message: Any) -> None:
            sent.update(message)

        await application(scope, receive, keep)
        kind = dict(sent["headers"]).get(b"content-type", b"").decode()
        return answers.Reply(sent["status"], kind, b"" if method == "HEAD" else sent["body"])

    async def sleep(seconds: float) -> None:
        secrets.clock.advance_ms(int(seconds * 1000))

    findings = intended.judge(recorded.load().answers, await answers.ask_all(send, sleep))
    assert not findings, "\n".join(findings)


def test_every_field_that_vault_describes_is_declared() -> None:
    findings = list(openapi.faults(recorded.load().fields))
    assert not findings, "\n".join(findings)


def test_the_manual_excuses_a_difference_only_where_it_lists_it() -> None:
    def findings(route: str, vault: answers.Shape, ours: answers.Shape) -> list[str]:
        found = intended.judge({"request": vault}, [answers.Answer("request", route, ours)])
        return [text.split()[1] for text in found if text.startswith("request")]

    assert findings("POST sys/mounts/totp", {"status": "204"}, {"status": "400"}) == []
    assert findings("POST sys/mounts/pki", {"status": "204"}, {"status": "400"}) == ["204→400"]
    assert findings("GET secret/data/a", {"status": "403"}, {"status": "200"}) == ["403→200"]
    assert findings("GET secret/data/a", {"status": "200", "data": "object"}, {"status": "200"}) == ["-data"]
