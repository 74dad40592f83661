"""A provider at which the people of a `Team` sign in."""

from contextlib import contextmanager

from tests.mount.site.team import Person
from tests.support.mount.visitors import Visitor
from tests.support.secrets.issuer import Issuer

CALLBACK = "http://localhost:8250/oidc/callback"


class Provider:
    def __init__(self, team, issuer):
        self.team = team
        self.issuer = issuer
        team.write("sys/auth/oidc", type="oidc")
        team.write("auth/oidc/config", default_role="staff", groups_ttl="24h", **issuer.browser_config())
        role = {"user_claim": "sub", "groups_claim": "groups", "token_max_ttl": "8h"}
        team.write("auth/oidc/role/staff", allowed_redirect_uris=CALLBACK, token_ttl="1h", **role)

    def sign_in(self, subject, address, *groups, is_verified=True):
        """Returns a `Person` with the `id` and the generated `name` of their identity."""
        self.issuer.person = {"sub": subject, "email": address, "email_verified": is_verified}
        self.issuer.user_info = {"groups": list(groups)}
        browser = Visitor(self.team.url)
        begun = browser.request("POST", "/v1/auth/oidc/oidc/auth_url", json={"redirect_uri": CALLBACK})
        back = self.issuer.authorize(begun.response.json()["data"]["auth_url"])
        auth = browser.get("/v1/auth/oidc/oidc/callback", params=back).response.json()["auth"]
        name = self.team.read(f"identity/entity/id/{auth['entity_id']}")["name"]
        person = Person(self.team.url, name, auth["client_token"])
        person.id = auth["entity_id"]
        return person


@contextmanager
def providing(team):
    with Issuer() as issuer:
        yield Provider(team, issuer)
