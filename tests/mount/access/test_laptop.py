"""Two people work by `aspen login`, on hosts without a mount, while members of three fail."""

import shlex
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.forking import UNFORKED
from tests.support.mount.mounting import BIN
from tests.support.mount.smart_http import Server
from tests.support.secrets.people import rule
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
SMALL_LOG = True
PASSWORD = b"a long password"


def says(host, line, stdin=b""):
    return host.aspen(*shlex.split(line), stdin=stdin).decode()


def test_a_login_serves_for_people_and_secrets_and_outlasts_its_member():
    with (
        Cluster(3, network=Loopback(3)) as cluster,
        closing(ClientHost(1, cluster.network)) as ann,
        closing(ClientHost(2, cluster.network)) as bob,
    ):
        servers = [Server(node) for node in cluster]
        for server in servers:  # their certificates name localhost, and not the address that they bind
            server.mount.options = server.options.replace(str(server.mount.base), str(cluster[1].base))
        trusted = servers[0].certificate
        for host in (ann, bob):
            host.extra |= {"HOME": str(host.base), "XDG_CONFIG_HOME": str(host.base / ".config")}
        open_secrets(cluster.start())
        says(cluster[1], "account add ann --password-file -", PASSWORD)
        servers[0].write(
            "sys/policy/admin", policy=rule("*", "create", "read", "update", "delete", "list", "sudo")
        )
        servers[0].write("identity/entity/name/ann", policies="admin")
        login = f"login localhost:{servers[2].port} --ca-cert {trusted} --user"
        says(ann, f"{login} ann", PASSWORD)
        assert f":{servers[2].port} --user bob" in says(ann, "account add bob --password-file -", PASSWORD)
        says(bob, f"{login} bob", PASSWORD)
        says(ann, "identity group ops --add bob")
        assert "permission denied" in bob.refused("identity", "revoke", "ann")
        assert "run it on a member" in ann.refused("member", "list")
        ann.extra["EDITOR"] = "sed -i s/two/three/"
        for change in (
            "put secret/db A=one B=b",
            "patch secret/db A=two",
            "edit secret/db",
            "rollback secret/db",
        ):
            says(ann, f"secrets {change}")
        policy = (rule("secret/db") + rule("secret/*") + rule("secret/data/x")).encode()
        warned = ann.run(f"{BIN}/aspen", "secrets", "policy", "put", "p", "-", stdin=policy).stderr
        assert warned == b"aspen: warning: secret/db matches no secret: write secret/data/db\n"
        denying = rule("secret/prod/*", "deny").encode()
        refused = ann.run(f"{BIN}/aspen", "secrets", "policy", "put", "p", "-", stdin=denying, check=False)
        assert (refused.returncode, b"write secret/data/prod/*" in refused.stderr) == (1, True)

        says(ann, "secrets put secret/echoed value=-", b"hush\n")
        for path in "secret/echoed", "secret/echoed.d/value":
            assert "put secret/echoed value=-" in ann.refused("run", "--env", f"A={path}", "true")
        run = "run --env secret/db --env C=secret/db.d/B -- printenv A C"
        assert "secret/db" in bob.refused(*run.split())
        assert "--host is for Unix" in ann.refused("secrets", "allow", "@ops", "secret/db", "--host", "n1")
        assert says(ann, "secrets allow @ops secret/db") == "@ops may read secret/db\n"
        says(cluster[3], "secrets seal")
        assert bob.sh(f"{UNFORKED}=1 {BIN}/aspen {run}") == "two\nb\n"  # a forked command cannot exec
        cluster[3].kill()
        cluster.wait_leader()
        assert says(ann, "secrets write secret/metadata/db max_versions=5") == ""
        ann.extra["ASPEN_ADDRESS"] = f"localhost:{servers[2].port}"
        says(ann, "kv put app/port 80")
        assert says(ann, "kv get app/port") == "80"
        says(bob, "login", PASSWORD)
        assert "ended: the password" in says(ann, "identity revoke bob")
        assert "aspen login" in bob.refused(*run.split())
        cluster[1].extra["ASPEN_ADDRESS"] = f"localhost:{servers[2].port}"
        assert "bob" in says(cluster[1], "identity list")  # its own node comes first
        ann.extra["ASPEN_ADDRESS"] = f"localhost:{servers[0].port}"
        says(ann, f"login localhost:{servers[0].port} --ca-cert {trusted} --user ann", PASSWORD)
        cluster[2].kill()  # the status needs no quorum
        shown = ann.run(f"{BIN}/aspen", "status", "--login", check=False)
        assert (shown.returncode, shown.stdout[:12]) == (1, b"not healthy\n"), shown
