"""What ends a token or a lease ends it at once, and the limits of a mount bound all that it gives out."""

from dataclasses import replace
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.unsealed import LEASES, TOKENS
from aspenfs.host.system import SystemEntropy
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import ask
from tests.support.trio_loop import in_trio

HOUR_S = 3600
MAKER = """
path "auth/token/create*" { capabilities = ["update"] }
path "pki/issue/*" { capabilities = ["update"] }
"""


async def started(**config: Any) -> Secrets:
    """With AppRole at auth/a, and the policy `maker`."""
    secrets = await Secrets().init()
    await secrets("update", "sys/policies/acl/maker", {"policy": MAKER})
    await enable(secrets, "a")
    await secrets("update", "sys/auth/a/tune", config)
    return secrets


async def second_node(first: Secrets) -> Secrets:
    other = Secrets(first.store, SystemEntropy())
    await other("update", "sys/unseal", {"key": first.shares[0]})
    return other


async def enable(secrets: Secrets, name: str, **config: Any) -> None:
    await secrets("update", f"sys/auth/{name}", {"type": "approle", "config": config})


async def login(secrets: Secrets, mount: str = "a", wrap_ttl_s: int = 0, **role: Any) -> Any:
    """Returns `auth`, or `wrap_info`. Each set of fields has a role of its own; without any it is `r`."""
    path = f"auth/{mount}/role/r{''.join(role)}"
    await secrets("update", path, {"token_policies": "maker", **role})
    ids = {
        **(await secrets("read", f"{path}/role-id")).data,
        **(await secrets("update", f"{path}/secret-id")).data,
    }
    given = {name: ids[name] for name in ("role_id", "secret_id")}
    answer = await secrets("update", f"auth/{mount}/login", given, wrap_ttl_s=wrap_ttl_s)
    return answer.auth or answer.wrap_info


async def create(secrets: Secrets, token: str = "", path: str = "create", **data: Any) -> str:
    made = await secrets("update", f"auth/token/{path}", {"policies": ["maker"], **data}, token=token)
    return made.auth["client_token"]


async def works(secrets: Secrets, *tokens: str) -> list[bool]:
    found = []
    for token in tokens:
        try:
            await secrets("read", "auth/token/lookup-self", token=token)
            found.append(True)
        except errors.AccessDenied:
            found.append(False)
    return found


async def renew(secrets: Secrets, token: str, increment: str = "") -> int:
    answer = await secrets("update", "auth/token/renew-self", {"increment": increment}, token=token)
    return answer.auth["lease_duration"]


async def with_authority(secrets: Secrets) -> None:
    await secrets("update", "pki/root/generate/internal", {"common_name": "R", "key_type": "ec"})
    role = {"allow_any_name": True, "key_type": "ec", "generate_lease": True, "ttl": "10h"}
    await secrets("update", "pki/roles/r", role)


async def issue(secrets: Secrets, token: str = "") -> Any:
    return await secrets("update", "pki/issue/r", {"common_name": "a.example.com"}, token=token)


async def is_revoked(secrets: Secrets, issued: Any) -> bool:
    return bool((await secrets("read", f"pki/cert/{issued.data['serial_number']}")).data["revocation_time"])


def rows(secrets: Secrets, mount: Any, prefix: str = "") -> list[str]:
    return list(secrets.core.opened().storage_of(mount).walk(prefix))


@pytest.mark.parametrize(
    ("operation", "path", "data"),
    [
        ("delete", "sys/auth/a", {}),
        ("update", "sys/remount", {"from": "auth/a", "to": "auth/b"}),
        ("update", "sys/leases/revoke-prefix/auth/a", {}),
        ("update", "sys/leases/revoke-force/auth/a/login", {}),
    ],
)
@in_trio
async def test_the_tokens_of_a_method_end_with_it_on_every_node(operation: str, path: str, data: Any) -> None:
    first = await started()
    other = await second_node(first)
    await enable(first, "ab")
    await with_authority(first)
    own = (await login(first))["client_token"]
    child = await create(first, own)
    ending = [own, child, await create(first, child), await create(first, child, type="batch")]
    ending.append((await login(first, token_type="batch"))["client_token"])
    staying = [await create(first, own, "create-orphan"), (await login(first, "ab"))["client_token"]]
    wrapped, issued = (await login(first, wrap_ttl_s=60))["token"], await issue(first, child)
    assert all(await works(other, *ending, *staying))

    await first(operation, path, data)

    assert await works(other, *ending, *staying) == [False] * 5 + [True] * 2
    assert await is_revoked(other, issued)
    with pytest.raises(errors.InvalidArgument, match="wrapping token is not valid"):
        await other("update", "sys/wrapping/unwrap", token=wrapped)
    assert len(rows(first, TOKENS, "id/")) == 1 + len(staying)
    if "leases" not in path:
        await enable(first, "a")
    anew = [(await login(other, token_type=kind))["client_token"] for kind in ("service", "batch")]
    assert await works(other, *ending, *anew) == [False] * 5 + [True] * 2


@in_trio
async def test_a_revoked_prefix_spares_its_neighbours_and_the_root_token_of_the_shares() -> None:
    secrets = await started()
    await secrets("update", "auth/token/roles/ci", {"path_suffix": "v1"})
    old = await create(secrets, path="create/ci")
    await secrets("update", "auth/token/roles/ci", {"path_suffix": "v10"})
    tokens = [old, await create(secrets, path="create/ci"), await create(secrets), secrets.root_token]
    for prefix, ended in (("auth/token/create/ci/v1", 1), ("auth/token/create/ci", 2), ("auth", 3)):
        await secrets("update", f"sys/leases/revoke-prefix/{prefix}")
        assert await works(secrets, *tokens) == [False] * ended + [True] * (4 - ended)


@in_trio
async def test_a_revoked_prefix_ends_the_tokens_of_a_node_whose_clock_is_ahead() -> None:
    first = await started()
    other = await second_node(first)
    other.clock.advance_ms(5_000)
    token = (await login(other))["client_token"]
    await first("update", "sys/leases/revoke-prefix/auth/a")
    assert await works(other, token) == [False]


@pytest.mark.parametrize(("kind", "revoked"), [("service", "ann"), ("batch", "Ann")])
@in_trio
async def test_a_revoked_login_ends_its_tokens_however_the_name_was_typed(kind, revoked) -> None:
    secrets, given = await started(), {"password": "secret"}
    await secrets("update", "sys/auth/Staff", {"type": "userpass"})
    for name in ("Ann", "anna"):
        await secrets("update", f"auth/Staff/users/{name}", {**given, "token_type": kind})

    async def token(name):
        return (await secrets("update", f"auth/Staff/login/{name}", given)).auth["client_token"]

    tokens = [await token(name) for name in ("ann", "ANN", "Anna")]
    await secrets("update", f"sys/leases/revoke-prefix/auth/Staff/login/{revoked}")
    assert await works(secrets, *tokens, await token("ANN")) == [False, False, True, True]


@in_trio
async def test_nothing_outlives_a_removal_that_got_no_further_than_the_table_of_mounts() -> None:
    """That is also what release 0.2.0 leaves."""
    secrets = await started()
    await with_authority(secrets)
    tokens = [(await login(secrets, token_type=kind))["client_token"] for kind in ("service", "batch")]
    tokens.append(await create(secrets, tokens[0]))
    lease = (await issue(secrets)).lease.id
    for path in ("auth/a", "pki"):
        await secrets.core.opened().mounts.remove(path)

    assert not any(await works(secrets, *tokens))
    with pytest.raises(errors.InvalidArgument, match="invalid lease"):
        await secrets("update", "sys/leases/lookup", {"lease_id": lease})
    await enable(secrets, "a")
    assert not any(await works(secrets, *tokens))
    await SecretsMaintenance(secrets.core).tidy(secrets.clock.time_ns())
    assert (rows(secrets, LEASES), len(rows(secrets, TOKENS, "id/"))) == ([], 1)


@in_trio
async def test_a_mount_that_is_refused_ends_no_token() -> None:
    secrets = await started()
    await enable(secrets, "team/b")
    tokens = [(await login(secrets, mount))["client_token"] for mount in ("a", "team/b")]
    for name in ("a", "team"):
        with pytest.raises(errors.InvalidArgument):
            await enable(secrets, name)
    with pytest.raises(errors.InvalidArgument):
        await secrets("update", "sys/remount", {"from": "auth/a", "to": "auth/team/b"})
    await secrets("delete", "sys/auth/team")
    assert all(await works(secrets, *tokens))


@in_trio
async def test_a_lease_ends_by_its_whole_id_as_a_prefix_and_with_its_mount() -> None:
    secrets = await started()
    await with_authority(secrets)
    one, other = await issue(secrets), await issue(secrets, secrets.root_token)
    await secrets("update", f"sys/leases/revoke-prefix/{one.lease.id}")
    assert [await is_revoked(secrets, issued) for issued in (one, other)] == [True, False]
    await secrets("delete", "sys/mounts/pki")
    assert rows(secrets, LEASES) == []


@in_trio
async def test_a_write_that_was_under_way_survives_a_move_but_not_a_removal_of_its_mount() -> None:
    secrets = await Secrets().init()
    mount = (await secrets.core.opened().mounts.table())["secret"]
    engine = secrets.core.opened().mounts.engine(mount)
    await secrets("update", "sys/remount", {"from": "secret", "to": "moved"})
    await ask(engine, "update", "data/a", {"data": {}})
    await secrets("delete", "sys/mounts/moved")
    with pytest.raises(errors.NotFound, match="removed"):
        await ask(engine, "update", "data/a", {"data": {}})
    assert rows(secrets, mount) == []


@in_trio
async def test_an_expired_token_takes_its_descendants_and_their_leases_along() -> None:
    secrets, day = await started(), "24h"
    await with_authority(secrets)
    child = await create(secrets, await create(secrets, ttl="5s"), ttl=day)
    grandchild = await create(secrets, child, ttl=day)
    batch = await create(secrets, grandchild, ttl="1h", type="batch")
    issued = [await issue(secrets, token) for token in (grandchild, batch)]
    assert [one.lease.duration_s for one in issued] == [10 * HOUR_S, HOUR_S]
    maintenance = SecretsMaintenance(secrets.core)
    assert await maintenance.take_turn()

    secrets.clock.advance_ms(5_000)
    assert not any(await works(secrets, child, grandchild, batch))
    with pytest.raises(errors.InvalidArgument, match="invalid lease"):
        await secrets("update", "sys/leases/lookup", {"lease_id": issued[0].lease.id})
    secrets.clock.advance_ms(1_000)
    assert not await maintenance.take_turn()
    assert [await is_revoked(secrets, one) for one in issued] == [True, True]


@in_trio
async def test_a_lease_ends_with_a_token_that_was_revoked_during_the_request() -> None:
    secrets = await started()
    await with_authority(secrets)
    token, opened = await create(secrets), secrets.core.opened()
    caller = await opened.tokens.authenticate(token)
    issued = await issue(secrets)
    await secrets("update", "auth/token/revoke", {"token": token})
    with pytest.raises(errors.AccessDenied):
        await opened.leases.begin(
            replace(issued, lease=replace(issued.lease, id="")), "pki", "pki/issue/r", caller
        )
    assert await is_revoked(secrets, issued)


@in_trio
async def test_a_renewal_follows_the_role_as_it_is_now() -> None:
    secrets = await started()
    await secrets("update", "auth/token/roles/ci", {"token_period": "1h"})
    own = (await login(secrets, token_period="1h"))["client_token"]
    for token, role in (
        (own, "auth/a/role/rtoken_period"),
        (await create(secrets, path="create/ci"), "auth/token/roles/ci"),
    ):
        await secrets("update", role, {"token_period": "2h"})
        assert await renew(secrets, token) == 2 * HOUR_S
        await secrets("update", role, {"token_explicit_max_ttl": "10m"})
        assert await renew(secrets, token) == 600
        await secrets("delete", role)
        with pytest.raises(errors.InvalidArgument, match="role"):
            await renew(secrets, token)
        assert await works(secrets, token) == [True]


@in_trio
async def test_the_limits_of_an_auth_method_bound_its_tokens() -> None:
    secrets = await started(default_lease_ttl="5m", max_lease_ttl="10m")
    plain = await login(secrets)
    assert plain["lease_duration"] == 300
    for role in ({"token_ttl": "1h", "token_max_ttl": "2h"}, {"token_ttl": "1h", "token_type": "batch"}):
        assert (await login(secrets, **role))["lease_duration"] == 600
    periodic = await login(secrets, token_period="1h")
    secrets.clock.advance_ms(100_000)
    assert (periodic["lease_duration"], await renew(secrets, periodic["client_token"])) == (600, 600)
    assert await renew(secrets, plain["client_token"], "1h") == 500
    await secrets("update", "sys/auth/a/tune", {"default_lease_ttl": "1m", "max_lease_ttl": "1m"})
    with pytest.raises(errors.InvalidArgument, match="past the max TTL"):
        await renew(secrets, plain["client_token"])
    await enable(secrets, "long", max_lease_ttl="2000h")
    assert (await login(secrets, "long", token_ttl="1500h"))["lease_duration"] == 1500 * HOUR_S


@in_trio
async def test_the_limits_of_auth_token_bound_its_tokens_and_wrapped_answers() -> None:
    secrets = await started()
    await secrets("update", "sys/auth/token/tune", {"default_lease_ttl": "10m", "max_lease_ttl": "1h"})
    for data in ({}, {"ttl": "9h"}, {"period": "9h"}, {"ttl": "9h", "type": "batch"}):
        made = await secrets("update", "auth/token/create", {"policies": ["maker"], **data})
        assert (made.auth["lease_duration"], len(made.warnings)) == ((HOUR_S, 1) if data else (600, 0))
    assert (await login(secrets, wrap_ttl_s=9 * HOUR_S))["ttl"] == HOUR_S
    assert (await login(secrets))["lease_duration"] == 768 * HOUR_S


@in_trio
async def test_the_limit_of_an_auth_method_bounds_its_secret_ids() -> None:
    secrets = await started()
    await secrets("update", "auth/a/role/r", {"role_id": "r"})

    async def new(ttl: str) -> Any:
        return await secrets("update", "auth/a/role/r/secret-id", {"ttl": ttl})

    assert [(await new(ttl)).data["secret_id_ttl"] for ttl in ("", "1000h")] == [0, 768 * HOUR_S]
    await secrets("update", "sys/auth/a/tune", {"max_lease_ttl": "10m"})
    made = [await new(ttl) for ttl in ("1m", "1h", "")]
    assert [(one.data["secret_id_ttl"], len(one.warnings)) for one in made] == [(60, 0), (600, 1), (600, 1)]
    secrets.clock.advance_ms(600_000)
    with pytest.raises(errors.InvalidArgument, match="invalid role or secret ID"):
        await secrets("update", "auth/a/login", {"role_id": "r", "secret_id": made[2].data["secret_id"]})


@in_trio
async def test_an_auth_method_sets_the_type_of_its_tokens() -> None:
    secrets = await started()
    for setting, kinds in (
        ("default-service", ["service", "service", "batch"]),
        ("default-batch", ["batch", "service", "batch"]),
        ("service", ["service"] * 3),
        ("batch", ["batch"] * 3),
    ):
        await enable(secrets, setting, token_type=setting)
        made = [await login(secrets, setting, token_type=kind) for kind in ("default", "service", "batch")]
        assert [auth["token_type"] for auth in made] == kinds
    await secrets("update", "sys/auth/a/tune", {"token_type": "batch"})
    assert (await secrets("read", "sys/auth/a/tune")).data["token_type"] == "batch"
    with pytest.raises(errors.InvalidArgument, match="token_num_uses"):
        await login(secrets, token_num_uses=1)
    for mount, kind in (("auth/a", "other"), ("auth/token", "batch"), ("mounts/pki", "batch")):
        with pytest.raises(errors.InvalidArgument, match="token_type"):
            await secrets("update", f"sys/{mount}/tune", {"token_type": kind})


@in_trio
async def test_each_field_of_a_token_role_takes_effect() -> None:
    secrets = await started()

    async def made(role: dict[str, Any], **data: Any) -> Any:
        await secrets("delete", "auth/token/roles/r")
        await secrets("update", "auth/token/roles/r", role)
        path, given = "auth/token/create/r", {"policies": ["admin"], **data}
        return await secrets("update", path, given, token=secrets.root_token)

    assert (await made({"token_no_default_policy": True})).auth["policies"] == ["admin"]
    assert (await made({}, no_parent=True)).auth["orphan"]
    assert (await made({"renewable": None})).auth["renewable"]
    assert (await made({"token_type": "service"}, type="batch")).warnings
    for name in ("token_explicit_max_ttl", "token_period"):
        assert (await made({name: 60}, type="batch")).auth["lease_duration"] == 60
    for role, data, cause in (
        ({"token_num_uses": 1}, {"type": "batch"}, "token_num_uses"),
        ({"disallowed_policies": "root,admin"}, {}, "disallowed"),
        ({"disallowed_policies_glob": "Ad*"}, {}, "disallowed"),
    ):
        with pytest.raises(errors.InvalidArgument, match=cause):
            await made(role, **data)


@in_trio
async def test_a_secret_id_narrows_the_addresses_of_its_role_and_never_widens_them() -> None:
    secrets = await started()
    await secrets("update", "auth/a/role/r", {"role_id": "r", "token_bound_cidrs": "10.0.0.0/8"})
    with pytest.raises(errors.InvalidArgument, match="token_bound_cidrs"):
        await secrets("update", "auth/a/role/r/secret-id", {"token_bound_cidrs": "0.0.0.0/0"})
    given = {"token_bound_cidrs": "10.1.0.0/16", "metadata": "host=a, rack=2,"}
    secret_id = (await secrets("update", "auth/a/role/r/secret-id", given)).data["secret_id"]
    auth = (await secrets("update", "auth/a/login", {"role_id": "r", "secret_id": secret_id})).auth
    assert auth["metadata"] == {"host": "a", "rack": "2", "role_name": "r"}
    with pytest.raises(errors.AccessDenied):
        await secrets(
            "read",
            "auth/token/lookup-self",
            caller=CallerCredentials(auth["client_token"], remote="10.2.0.1"),
        )
