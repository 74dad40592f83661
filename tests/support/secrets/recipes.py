"""The manual's recipes for JWT and OIDC, directed to the tests' own issuers."""

import re
from pathlib import Path

from tests.support.secrets.issuer import GITHUB, GITLAB, KUBERNETES, Issuer

ROOT = Path(__file__).parents[3]
PAGES = "".join((ROOT / page).read_text() for page in ("docs/single-sign-on.md", "docs/reference/access.md"))
# kubeadm's issuer is a name inside the cluster, and differs from the address that serves its keys.
_POD = KUBERNETES | {"iss": "https://kubernetes.default.svc.cluster.local"}
# Mount, role, the claims that it accepts, and changes to them that it refuses.
JOBS = (
    ("github", "deploy", GITHUB, ({"repository_id": "75"}, {"ref": "refs/heads/next"}, {"aud": "other"})),
    ("gitlab", "deploy", GITLAB | {"ref": "release/1/2"}, ({"ref": "next"}, {"ref_protected": "false"})),
    (
        "k8s",
        "web",
        _POD,
        ({"iss": "other"}, {"sub": "system:serviceaccount:shop:db"}, {"exp": 1_700_000_000}),
    ),
)


def recipes(provider: Issuer, kubernetes: Issuer) -> list[str]:
    """Returns the scripts, which read the files `client-secret` and `ca.crt`."""
    text = re.sub(r"(?<=oidc_discovery_url=)\S+", provider.url, PAGES)
    text = re.sub(r"(?<=jwks_url=)\S+", f"{kubernetes.url}/keys", text)
    return re.findall(r"```sh\n(aspen secrets write .*?)```", text, re.DOTALL)
