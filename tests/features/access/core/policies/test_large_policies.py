"""Large policies are parsed and merged without holding up the event loop."""

import pytest
import trio

from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.policy_store import PolicyStore
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation
from tests.support.secrets.engines import bench


@pytest.mark.parametrize("last", ["common", "{{identity.entity.name}}"])
def test_many_rules_are_merged_off_the_loop_and_shared_only_without_templates(last: str) -> None:
    results = []

    async def work(job):
        results.append(job())
        return results[-1]

    async def main() -> None:
        policies = PolicyStore(bench().storage, work=work)
        await policies.write(
            "p", "\n".join(f'path "{n}" {{ capabilities = ["read"] }}' for n in (*range(400), last))
        )
        callers = [CallerIdentity(name="", entity=name, policies=["p"]) for name in ("ann", "bob")]
        ann, bob = [await policies.acl(caller) for caller in callers]
        assert list(map(type, results[:3])) == [AclPolicy, AclPolicy, Acl]
        assert (ann is bob) == (last == "common") != bob.allows(SecretsOperation.READ, "bob")
        assert not bob.allows(SecretsOperation.READ, "ann")
        await policies.delete("p")
        assert not (await policies.acl(callers[1])).allows(SecretsOperation.READ, "1")

    trio.run(main)
