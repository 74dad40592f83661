"""A node with logins and identities, from which tests import."""

from aspenfs import errors
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault
from tests.features.secrets.cli.vault_import.destination import Node, rule

ROLE = "auth/ci/role/job"


class Source(SourceVault):
    """Another node as the source. `changed` replaces answers; False refuses the request."""

    def __init__(self, **changed):
        self.node, self.changed = Node(), changed
        write = lambda path, **data: self.node("update", path, data)  # noqa: E731
        write("sys/auth/ci", type="approle", config={"max_lease_ttl": "1h"})
        write("sys/auth/people", type="userpass")
        self.accessor = self.node.read("sys/auth")["ci/"]["accessor"]
        write("auth/people/users/ann", password="secret", token_policies="wide")
        write(ROLE, role_id="job-id", token_policies="wide", token_bound_cidrs="10.0.0.1")
        write("auth/token/roles/jobs", allowed_policies_glob="w*")
        job = write("identity/entity", name="job", metadata={"a": "b"})["id"]
        write("identity/entity-alias", name="job-id", canonical_id=job, mount_accessor=self.accessor)
        inner = write("identity/group", name="inner", member_entity_ids=[job])["id"]
        write("identity/group", name="outer", policies="guard", member_group_ids=[inner])
        alias = f"{{{{identity.entity.aliases.{self.accessor}.name}}}}"
        self.node.write_policy("own", rule(f"secret/{alias}/{{{{identity.groups.ids.{inner}.name}}}}"))
        self.node.write_policy("wide", rule("secret/*"))
        self.node.write_policy("guard", rule("secret/data/admin", "deny"))
        write("sys/mounts/ssh", type="ssh")
        users = {"allowed_users": alias, "allowed_users_template": True}
        write("ssh/roles/dev", key_type="ca", allow_user_certificates=True, **users)

    def read(self, path, **query):
        if self.changed.get(path) is False:
            raise Refused(403, "permission denied")
        try:
            found = self.node("list" if query.get("list") else "read", path.rstrip("/"), query)
        except errors.NotFound, errors.InvalidArgument:
            found = None
        return {**(found or {}), **self.changed[path]} if path in self.changed else found


def other_node():
    """A node whose random ids differ from the source's."""
    here = Node()
    here.secrets.core.entropy.random_bytes(1001)
    return here
