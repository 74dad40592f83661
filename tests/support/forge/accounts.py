"""A forge with two people who have logged in, under the policy of docs/logins.md."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.forge.service.self_service import METHODS
from aspenfs.features.forge.web.authentication import identify
from aspenfs.web.connection import HttpPeer
from tests.support.forge.forges import forge
from tests.support.secrets.people import Place, rule

MANUAL = (Path(__file__).parents[3] / "docs/logins.md").read_text()
PEOPLE = re.search(r"```hcl\n(.*?)```", MANUAL, re.DOTALL)[1]


class Office(Place):
    """`ann` and `bob` are the tokens of two logins, whose own policy is `own`."""

    async def start(self):
        await super().start()
        await self.write("sys/policies/acl/people", policy=PEOPLE + rule("secret/*"))
        ids = [await self.entity(name, (self.accessor, name)) for name in ("ann", "bob")]
        await self.group("developers", member_entity_ids=ids, policies="people")
        self.ann, self.bob = [(await self.login(name))["client_token"] for name in ("ann", "bob")]
        self.service = SimpleNamespace(forge=forge(), people=self.people, secrets=self.core)
        return self

    async def visitor(self, token):
        return await identify(self.service, HttpPeer(), token)

    async def ask(self, token, method, /, **given):
        return await METHODS[method]((await self.visitor(token)).requester(CallerCredentials(token)), given)

    async def refuses(self, cause, token, method, /, **given):
        with pytest.raises(errors.AspenError, match=cause):
            await self.ask(token, method, **given)

    async def personal(self, name="t", **given):
        return (await self.ask(self.ann, "account.create-token", name=name, **given))["token"]

    async def rights(self, token, *names):
        visitor, verbs = await self.visitor(token), (SecretsOperation.READ, SecretsOperation.UPDATE)
        return ["".join(verb[0] for verb in verbs if visitor.allows(verb, f"forge/{one}")) for one in names]
