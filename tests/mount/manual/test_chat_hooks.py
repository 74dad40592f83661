"""The hooks of docs/watches.md that post to a chat, with a receiver on loopback."""

import json
import re

from tests.support.events.hooking import receiving
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import ProxyNetwork
from tests.support.waiting import wait_for

SMALL_LOG = True

SECTION = (ROOT / "docs/watches.md").read_text().partition("## Post to Slack")[2].partition("\n## ")[0]
REVIEW = """
repository=$(aspen forge create app --writer www-data); cd "$work"; git init -qb main
commit() { git -c user.name=a -c user.email=a@b commit -qm "$1" --allow-empty; git push -q $repository $2; }
commit one main; commit two HEAD:refs/for/main
aspen review request app 1 www-data
"""


def test_a_requested_review_and_a_condition_are_posted(tmp_path):
    allowed = tmp_path / "hooks.toml"
    with (
        receiving(tmp_path) as chat,
        Cluster(1, network=ProxyNetwork(1), options=f"hooks={allowed}") as cluster,
    ):

        def posted(word):
            def found():
                return [one for one in list(chat.received.queue) if word.encode() in one.body]

            assert wait_for(found, 60), cluster[1].sh("aspen hook list; aspen hook history reviews")
            post = found()[0]
            assert (post.path, post.headers["content-type"]) == ("/hooks/TOKEN", "application/json")
            return json.loads(post.body)["text"]

        allowed.touch(0o600)
        allowed.write_text(f'webhook.allow = ["127.0.0.1"]\nwebhook.ca_file = "{chat.certificate}"')
        open_secrets(cluster.start())
        commands = "\n".join(re.findall(r"(?m)^\$ (.*)", SECTION))
        cluster[1].sh(commands.replace("chat.example.com", f"127.0.0.1:{chat.server_port}"))
        cluster[1].sh(f"work={tmp_path}{REVIEW}")
        assert posted("review ") == "`root` asks `www-data` to review `forge/app/patches/1`"
        cluster[1].sh("mkdir topics/t; sh -c 'printf half; exit 1' >> topics/t/publish || true")
        cluster[1].restart()
        assert posted("no newline").startswith("`condition.raise` of `value_not_stored` on `n1`: `storing a")
