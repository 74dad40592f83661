"""The table of sys/ and auth/, walked route by route, and the routes that Vault's command depends on."""

import base64
import json
import re
from contextlib import suppress

import pytest

from aspenfs import errors
from aspenfs.features.access.core import routes, target
from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.routes import ROUTES
from aspenfs.features.access.core.schema import ANY
from aspenfs.features.access.core.system.status import NodeDescription
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

STRANGER = CallerCredentials(token="none")
GUARDED = [route for route in ROUTES if not route.is_open and route not in routes.PREFLIGHT]


def path_of(route):
    return re.sub(r"\{.*?\}", "file" if "audit" in route.path else "r", route.path)


def requests(chosen=ROUTES):
    """Path, verb and fields of each request that the table has. Sealing would end a walk."""
    return [
        (path_of(route), verb, fields)
        for route in chosen
        for verb, fields in route.verbs.items()
        if verb is not SecretsOperation.CREATE and route.path != "sys/seal"
    ]


def rule(path, *capabilities):
    return f'path "{path}" {{ capabilities = {json.dumps(capabilities)} }}\n'


def unsupported(fields):
    """The name of each field that is refused, and a body that sets it."""
    for name in fields.unsupported:
        yield name, {name: "unusual"}
    for outer, nested in fields.nested.items():
        for name, body in unsupported(nested):
            yield f"{outer}.{name}", {outer: body}


async def prepared():
    secrets = await Secrets().init()
    for kind in METHODS:
        await secrets("update", f"sys/auth/{kind}", {"type": kind})
    await secrets("update", "auth/approle/role/r")
    await secrets("update", "auth/token/roles/r")
    return secrets


# --- the walk ---


def test_no_route_hides_another_and_each_has_a_handler():
    async def main():
        for route in ROUTES:
            for verb in route.verbs:
                assert ROUTES.find(path_of(route), verb).route is route
        secrets = await prepared()
        for path, verb, _ in requests():
            await secrets("update", "auth/approle/role/r")
            try:
                await secrets(verb, path)
            except errors.AspenError as error:
                assert not re.search("no handler|unsupported", str(error)), (verb, path)  # noqa: PT017

    run(main)


def test_a_path_that_only_resembles_a_route_is_not_found():
    async def main():
        secrets, tried = await prepared(), 0
        revision = secrets.store.revision
        for path, verb, _ in requests():
            first, _, last = path.rpartition("/")
            for other in (
                f"{path}/x",
                f"{path}x",
                f"{first}/x/{last}",
                f"{first}/{last.upper()}",
                first,
                path.replace("-", "_"),
            ):
                if ROUTES.find(other, verb) is None:
                    tried += 1
                    with pytest.raises(errors.NotFound, match="no handler"):
                        await secrets(verb, other, {"policy": rule("a", "read"), "type": "kv"})
        assert tried > 300
        assert secrets.store.revision == revision

    run(main)


def test_a_verb_that_a_route_lacks_is_refused():
    async def main():
        secrets = await prepared()
        revision = secrets.store.revision
        for route in ROUTES:
            for verb in set(SecretsOperation) - {SecretsOperation.CREATE}:
                if verb not in ROUTES.find(path_of(route), verb).route.verbs:
                    with pytest.raises(errors.NotSupported):
                        await secrets(verb, path_of(route))
        with pytest.raises(errors.NotSupported):
            await secrets("delete", "sys/mounts/secret/tune")
        assert secrets.store.revision == revision

    run(main)


def test_each_route_needs_exactly_its_capability_and_its_sudo(monkeypatch):
    class AllowedError(Exception):
        pass

    async def allowed(*arguments, **named):
        raise AllowedError

    async def main():
        secrets, words = await prepared(), ["create", "read", "update", "patch", "delete", "list", "sudo"]
        verbs = ("read", "update", "delete", "list")
        without = {word: await secrets.token(rule("*", *set(words) - {word})) for word in (*verbs, "sudo")}
        only = {verb: await secrets.token(rule("*", verb, "sudo")) for verb in verbs}
        await secrets("update", "auth/jwt/role/r", {"user_claim": "sub", "allowed_redirect_uris": "a"})
        await secrets("update", "auth/unix/users/r", {"uid": 7})
        await secrets("update", "auth/userpass/users/r", {"password": "p"})
        # So that nothing changes during the walk.
        monkeypatch.setattr(target.RequestTarget, "handle", allowed)
        for route in GUARDED:
            for verb in route.verbs.keys() - {SecretsOperation.CREATE}:
                for token, outcome in (
                    ("none", errors.AccessDenied),
                    (without[verb], errors.AccessDenied),
                    (without["sudo"], errors.AccessDenied if route.sudo else AllowedError),
                    (only[verb], AllowedError),
                ):
                    with pytest.raises(outcome):
                        await secrets(verb, path_of(route), token=token)

    run(main)


def test_the_routes_without_a_token_and_those_with_sudo_are_the_intended_ones():
    def named(chosen):
        return " ".join(sorted({re.sub(r"/\{.*?\}", "/*", route.path) for route in chosen}))

    assert named(route for route in ROUTES if route.is_open) == (
        "auth/approle/login auth/cert/login "
        "auth/jwt/login auth/jwt/oidc/auth_url auth/jwt/oidc/callback "
        "auth/userpass/invitation/accept auth/userpass/invitation/lookup "
        "auth/userpass/login/* auth/userpass/second-factor/confirm auth/userpass/second-factor/enroll "
        "auth/userpass/second-factor/remove "
        "sys/generate-root/attempt sys/generate-root/update sys/health sys/init "
        "sys/leader sys/mfa/validate "
        "sys/rekey/init sys/rekey/undo sys/rekey/update sys/rekey/verify sys/seal-status "
        "sys/unseal sys/wrapping/lookup sys/wrapping/rewrap sys/wrapping/unwrap"
    )
    assert named(route for route in ROUTES if route.sudo) == (
        "auth/token/accessors auth/token/revoke-orphan auth/token/revoke-orphan/* "
        "sys/audit sys/audit/* "
        "sys/auth/* sys/auth/*/tune sys/imports/* sys/imports/*/* "
        "sys/leases/lookup sys/leases/lookup/* sys/leases/revoke-force "
        "sys/leases/revoke-force/* sys/leases/revoke-prefix sys/leases/revoke-prefix/* sys/openers "
        "sys/openers/* sys/remount sys/root-key sys/root-key/exposed sys/root-key/replace "
        "sys/root-key/shares sys/rotate sys/seal"
    )


def test_each_unsupported_field_is_refused_by_name_before_anything_changes():
    async def main():
        secrets, tried = await prepared(), 0
        revision = secrets.store.revision
        for path, verb, fields in requests():
            for name, body in unsupported(fields):
                tried += 1
                with pytest.raises(errors.InvalidArgument, match=f"^{name}: is not supported"):
                    await secrets(verb, path, body, token=secrets.root_token)
        assert tried > 90
        assert secrets.store.revision == revision

    run(main)


def test_an_unknown_field_gets_a_warning_in_every_answer():
    async def main():
        secrets, warned = await prepared(), 0
        for path, verb, fields in requests():
            await secrets("update", "auth/approle/role/r")
            with suppress(errors.AspenError):  # a field that the route needs is missing
                if fields is not ANY:
                    answer = await secrets(verb, path, {"tll": "1h"})
                    assert "these fields are unknown and were ignored: tll" in answer.warnings, (verb, path)
                    warned += 1
        assert warned > 60
        wrapped = await secrets("update", "auth/token/create", {"tll": "1h"}, wrap_ttl_s=60)
        assert wrapped.warnings[0].endswith(": tll")
        with pytest.raises(errors.InvalidArgument, match="host is unknown"):
            await secrets("update", "auth/unix/users/ann", {"uid": 1000, "host": "web1"})

    run(main)


def test_each_field_that_is_taken_is_read_by_its_handler():
    """A value that no field can have is refused if, and only if, somebody reads it."""
    usual = {
        "type": "service",
        "token": "t",
        "accessor": "a",
        "paths": "a",
        "role_id": "i",
        "secret_id": "s",
        "secret_id_accessor": "a",
        "policy": rule("a", "read"),
        "from": "a",
        "to": "b",
        "key": "G" * 44,
        "nonce": "n",
    }
    kinds = {"sys/mounts/r": "kv", "sys/auth/r": "approle", "sys/audit/file": "file"}
    unread = set()

    async def main():
        secrets = await prepared()
        accessor = (await secrets("read", "auth/token/lookup-self", token=secrets.root_token)).data[
            "accessor"
        ]
        role_id = (await secrets("read", "auth/approle/role/r/role-id")).data["role_id"]
        await secrets("update", "sys/mounts/r", {"type": "kv"})
        await secrets("update", "sys/auth/r", {"type": "approle"})
        known = {**usual, "token": secrets.root_token, "accessor": accessor, "role_id": role_id}
        chosen = [route for route in ROUTES if route not in (*routes.SEALED, *routes.KEY_SHARE_ROUTES)]
        for path, verb, fields in requests(chosen):
            given = {name: known[name] for name in fields.taken & known.keys()}
            given |= {"type": kinds[path]} if path in kinds else {}
            for name in fields.taken:
                try:
                    await secrets(verb, path, {**given, name: [{"a": 1}]}, token=secrets.root_token)
                except errors.AspenError as error:
                    if re.search("a list is not|meta", str(error)):
                        continue
                unread.add(f"{path} {name}")

    run(main)
    assert unread == {"sys/leases/renew increment", "sys/leases/renew/r increment"}  # no lease is renewable


# --- single routes ---


@pytest.mark.parametrize("kind", ["password", "rgp", "egp", "ACL", "aclx"])
def test_the_right_to_other_kinds_of_policies_is_no_right_to_acl_policies(kind):
    async def main():
        secrets = await Secrets().init()
        token = await secrets.token(rule(f"sys/policies/{kind}/*", "read", "update", "delete"))
        await secrets("update", "sys/policies/acl/web", {"policy": rule("a", "read")})
        for verb in ("update", "delete", "read"):
            with pytest.raises(errors.NotFound):
                await secrets(verb, f"sys/policies/{kind}/web", {"policy": rule("*", "read")}, token=token)
        assert (await secrets("read", "sys/policies/acl/web")).data["policy"] == rule("a", "read")

    run(main)


def test_another_spelling_of_a_name_does_not_pass_a_narrower_rule():
    async def main():
        secrets = await prepared()
        wide = rule("sys/policies/acl/*", "update") + rule("auth/approle/role/*", "read")
        token = await secrets.token(
            wide + rule("sys/policies/acl/admin", "read") + rule("auth/approle/role/r/*", "deny")
        )
        for verb, path in (
            ("update", "sys/policies/acl/ADMIN"),
            ("update", "sys/policies/acl/admin "),
            ("read", "auth/approle/role/R/role-id"),
        ):
            with pytest.raises(errors.AccessDenied):
                await secrets(verb, path, {"policy": rule("a", "read")}, token=token)
        await secrets("update", "sys/policies/acl/Other", {"policy": rule("a", "read")}, token=token)
        as_written = await secrets.token(rule("auth/approle/role/R/role-id", "read"))
        assert (await secrets("read", "auth/approle/role/R/role-id", token=as_written)).data["role_id"]

    run(main)


def test_auth_methods_cannot_be_added_or_removed_as_secrets_engines():
    async def main():
        secrets = await prepared()
        for verb, path, kind in (
            ("update", "sys/mounts/auth/a", "approle"),
            ("update", "sys/mounts/a", "approle"),
            ("update", "sys/auth/a", "kv"),
            ("delete", "sys/mounts/auth/approle", "approle"),
        ):
            with pytest.raises(errors.InvalidArgument, match=r"use sys/auth/|not found in the catalog"):
                await secrets(verb, path, {"type": kind})
        await secrets("update", "sys/mounts/auth/approle/tune", {"max_lease_ttl": "1h"})
        assert (await secrets("read", "sys/auth/approle/tune")).data["max_lease_ttl"] == 3600

    run(main)


def test_a_mount_keeps_its_limits_from_its_creation_until_they_are_removed():
    async def main():
        secrets = await Secrets().init()

        async def tuned(**data):
            assert not (await secrets("update", "sys/mounts/a/tune", data)).warnings
            shown = (await secrets("read", "sys/mounts/a/tune")).data
            return shown["default_lease_ttl"], shown["max_lease_ttl"], shown["description"]

        config = {"options": None, "default_lease_ttl": "5m", "max_lease_ttl": "1h", "force_no_cache": False}
        await secrets("update", "sys/mounts/a", {"type": "pki", "config": config, "options": None})
        assert await tuned(default_lease_ttl="", max_lease_ttl="", description="d") == (300, 3600, "d")
        assert await tuned(default_lease_ttl="system") == (3600, 3600, "d")
        with pytest.raises(errors.InvalidArgument, match=r"options\.version"):
            await secrets("update", "sys/mounts/b", {"type": "transit", "options": {"version": "2"}})

    run(main)


def test_any_token_learns_the_mounts_on_which_it_may_do_something_and_no_others():
    async def main():
        secrets = await Secrets().init()
        await secrets("update", "secret/data/app/db", {"data": {"a": "b"}})
        await secrets(
            "update",
            "sys/policies/acl/app",
            {"policy": rule("secret/data/app/db", "read") + rule("pki/*", "deny")},
        )
        once = (await secrets("update", "auth/token/create", {"policies": "app", "num_uses": 1})).auth[
            "client_token"
        ]
        found = (await secrets("read", "sys/internal/ui/mounts/secret/app/db", token=once)).data
        assert (found["path"], found["options"]) == ("secret/", {"version": "2"})
        assert set((await secrets("read", "sys/internal/ui/mounts", token=once)).data["secret"]) == {
            "secret/",
            "sys/",
        }
        refusals = set()
        for name in ("transit", "pki", "absent"):
            with pytest.raises(errors.AccessDenied) as refused:
                await secrets("read", f"sys/internal/ui/mounts/{name}", token=once)
            refusals.add(str(refused.value).replace(name, ""))
        assert len(refusals) == 1
        read = await secrets("read", "secret/data/app/db", token=once)  # its one use is still there
        assert read.mount_type == "kv"
        for path in ("sys/internal/ui/mounts/secret", "absent/a"):
            with pytest.raises(errors.AccessDenied):
                await secrets("read", path, token=once)

    run(main)


def test_every_node_reports_a_move_as_done():
    async def main():
        first = await Secrets().init()
        second = Secrets(first.store)
        await second("update", "sys/unseal", {"key": first.shares[0]})
        moved = (await first("update", "sys/remount", {"from": "transit", "to": "team/a"})).data
        status = (await second("read", f"sys/remount/status/{moved['migration_id']}")).data
        info = {"source_mount": "transit/", "target_mount": "team/a/", "status": "success"}
        assert status == {**moved, "migration_info": info}
        with pytest.raises(errors.NotFound):
            await second("read", "sys/remount/status/none")

    run(main)


def test_a_node_without_a_majority_tells_load_balancers():
    async def main():
        async def has_majority():
            return reaches

        secrets = await Secrets(node=NodeDescription("0.3.0", "demo", "ab", has_majority)).init()
        for reaches, status in ((True, 200), (False, 474)):
            health = await secrets("read", "sys/health", {"standbyok": "true"}, caller=STRANGER)
            assert (health.status, health.data["standby"]) == (status, not reaches)
            assert (await secrets("read", "sys/leader")).data["is_self"] is reaches
        assert (await secrets("read", "sys/health", {"haunhealthycode": "503"})).status == 503
        with pytest.raises(errors.InvalidArgument, match="activecode"):
            await secrets("read", "sys/health", {"activecode": "7"})
        for path in ("sys/health", "sys/seal-status"):
            shown = (await secrets("read", path)).data
            assert (shown["version"], shown["cluster_name"]) == ("1.14.0+aspenfs.0.3.0", "demo")

    run(main)


def test_a_truncated_share_does_not_spoil_those_given_so_far():
    async def main():
        secrets = await Secrets().init(3, 2)
        await secrets("update", "sys/seal")
        await secrets("update", "sys/unseal", {"key": secrets.shares[0]})
        with pytest.raises(errors.InvalidArgument, match="copy all of it"):
            await secrets("update", "sys/unseal", {"key": secrets.shares[1][:40]})
        assert not (await secrets("update", "sys/unseal", {"key": secrets.shares[1]})).data["sealed"]

    run(main)


def test_a_rekey_is_cancelled_only_by_its_own_nonce_and_its_shares_are_never_wrapped():
    async def main():
        secrets = await Secrets().init()
        begun = await secrets("update", "sys/rekey/init", {"secret_shares": 1, "secret_threshold": 1})
        with pytest.raises(errors.InvalidArgument, match="incorrect nonce"):
            await secrets("delete", "sys/rekey/init", {"nonce": "other"})
        share = {"key": secrets.shares[0], "nonce": begun.data["nonce"]}
        done = await secrets("update", "sys/rekey/update", share, wrap_ttl_s=60)
        assert len(done.data["keys"]) == 1
        assert "cannot be wrapped" in done.warnings[0]

    run(main)


def test_a_root_token_is_made_with_a_password_of_vaults_length():
    async def main():
        secrets, otp = await Secrets().init(), b"o" * 28
        nonce = (await secrets("update", "sys/generate-root/attempt", {"otp": otp.decode()})).data["nonce"]
        made = await secrets("update", "sys/generate-root/update", {"key": secrets.shares[0], "nonce": nonce})
        mixed = base64.b64decode(made.data["encoded_token"] + "==")
        token = bytes(one ^ other for one, other in zip(mixed, otp, strict=True)).decode()
        assert (await secrets("read", "auth/token/lookup-self", token=token)).data["policies"] == ["root"]

    run(main)


def test_a_policy_may_come_in_base64_and_a_self_path_takes_only_the_own_token():
    async def main():
        secrets, text = await Secrets().init(), rule("a", "read")
        await secrets("update", "sys/policies/acl/a", {"policy": base64.b64encode(text.encode()).decode()})
        assert (await secrets("read", "sys/policies/acl/a")).data["policy"] == text
        with pytest.raises(errors.InvalidArgument, match="missing policy"):
            await secrets("update", "sys/policies/acl/a", {"policy": ""})
        own = {"path": "a", "token": secrets.root_token}
        assert (await secrets("update", "sys/capabilities-self", own, token=secrets.root_token)).data[
            "a"
        ] == ["root"]

    run(main)
