"""The examples of the pages on certificates, logins and policies, each on a new node."""

import json
import re
from pathlib import Path
from urllib.parse import parse_qs, urlencode, urlsplit
from urllib.request import urlopen

from aspenfs.features.access.core.identity.built_in import EVERYBODY_POLICY
from tests.support.forge.accounts import PEOPLE
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import free_port
from tests.support.mount.sessions import read_page, sessions, type_in, type_page
from tests.support.secrets.issuer import Issuer
from tests.support.secrets.recipes import JOBS, recipes
from tests.support.sizes import long_only
from tests.support.waiting import wait_for
from tests.support.web.self_signed import make
from tools.harness.fixtures import Loopback

INIT = "aspen secrets init\n"


@long_only
def test_the_page_on_certificates_is_true():
    keys = "for key in id_ed25519 ssh/ssh_host_ed25519_key; do ssh-keygen -t ed25519 -N '' -f $key; done"
    type_page("docs/certificates.md", "docs/reference/acme.md", before=f"{INIT}mkdir ssh; {keys}")


@long_only
def test_the_page_on_policies_is_true():
    page = "docs/policies.md"
    (collector,) = re.findall(r"```sh\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    with Cluster(1) as cluster:
        node = cluster.start()[1]
        copy = Path(f"/tmp/{node.base.name}.log")
        before = f"{INIT}aspen secrets put secret/app/db user=app\n"
        before += collector.replace("/var/log/aspen-audit.log", str(copy))
        try:
            type_in(node, [(before, "…\n"), *(step for steps in sessions(page) for step in steps)])
            assert wait_for(lambda: '"command":"cat"' in copy.read_text(), 30)
        finally:
            node.stop()
            copy.unlink(missing_ok=True)


@long_only
def test_the_reference_on_access_is_true(tmp_path):
    make(tmp_path / "ca", "localhost")
    type_page("docs/reference/access.md", before=f"{INIT}cp {tmp_path}/ca.crt ca.pem")


@long_only
def test_the_page_on_logins_admits_people_jobs_and_pods():
    address = f"127.0.0.1:{free_port()}"
    with Cluster(1, network=Loopback(1), options=f"http={address}") as cluster:
        node = cluster.start()[1]
        make(node.base / "ca", "localhost")
        with Issuer("RS256") as provider, Issuer("RS256", certificate=node.base / "ca") as kubernetes:
            files = {"people.hcl": PEOPLE, "password.txt": "pear", "client-secret": provider.client_secret}
            for name, text in files.items():
                (node.base / name).write_text(text + "\n")
            before = (
                f"cd /root/\nexport XDG_CONFIG_HOME=$PWD\n{INIT}aspen secrets policy put deploy people.hcl\n"
            )
            login = f"aspen login http://{address}"
            invitation, first, *others = sessions("docs/logins.md")
            others += sessions("docs/revoking-access.md")
            logged_in = re.search(r"(?s)```text\n(logged in .*?)```", read_page("docs/logins.md"))[1]
            steps = [(before, "…\n"), *first, (f"{login} --user ann <<< pear\n", f"{logged_in}…\n")]
            # The page offers two ways to begin, and here the other one has written the policy `people`.
            steps += [(f"aspen secrets policy put people - <<'END'\n{EVERYBODY_POLICY}END\n", "…\n")]
            steps += [("aspen identity group people --policies people\n", "…\n"), *invitation]
            steps += [step for session in others for step in session]
            steps += [(script, "…\n") for script in recipes(provider, kubernetes)]
            for mount, role, claims, refused in JOBS:
                issuer = kubernetes if mount == "k8s" else provider
                command = f"{login} --method jwt --path {mount} --role {role} <<<"
                steps.append((f"{command} {issuer.token(claims)}\n", f"…\n  policies: default, {role}\n…\n"))
                steps.append((f"{command} {issuer.token(claims, **refused[0])}  # fails\n", "…\n"))
            type_in(node, steps)

            provider.user_info = {"groups": ["engineering"]}
            oidc = f"http://{address}/v1/auth/oidc/oidc"
            request = json.dumps({"redirect_uri": "http://localhost:8250/oidc/callback"}).encode()
            with urlopen(f"{oidc}/auth_url", request) as answer:
                url = json.load(answer)["data"]["auth_url"]
            assert set(parse_qs(urlsplit(url).query)["scope"][0].split()) == {"openid", "profile", "email"}
            with urlopen(f"{oidc}/callback?{urlencode(provider.authorize(url))}") as answer:
                assert json.load(answer)["auth"]["identity_policies"] == ["people"]
