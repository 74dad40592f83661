"""The reports, the check of a name and the users' socket refuse a caller before they read anything."""

from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service.audit.search import AuditSearch
from aspenfs.features.access.service.inquiry import Inquiry
from aspenfs.features.access.service.invitations import check_name
from aspenfs.features.access.service.rights.rpc import RightsMethods
from aspenfs.features.access.service.rpc import secrets_commands
from aspenfs.features.access.web.reports import inquire
from aspenfs.host.local_user import MountView
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import rule
from tests.support.trio_loop import in_trio


@pytest.mark.parametrize("method", ["access.show", "audit.search"])
@in_trio
async def test_a_report_needs_sudo_by_http_and_by_the_socket(method):
    secrets = await Secrets().init()
    core, caller = secrets.core, CallerCredentials(await secrets.token(rule("*", "read")))
    with pytest.raises(errors.AccessDenied, match="read and sudo"):
        await inquire(core, caller, method, {}, AsyncMock())
    rights = RightsMethods(core, list, dict, admits_users=True, mountpoint=str, peers=None)
    reports = rights.reports() | {"audit.search": AuditSearch(core, None, dict).handle}
    subject = (await core.authorizer(caller)).subject
    with pytest.raises(errors.AccessDenied, match="read and sudo"):
        await reports[method](Inquiry({"name": "bin"}, AsyncMock(), subject, AsyncMock(return_value=subject)))


@in_trio
async def test_only_those_who_may_add_a_person_learn_of_namesakes():
    secrets = await Secrets().init()
    caller = CallerCredentials(await secrets.token(rule("*", "read")))
    with pytest.raises(errors.AccessDenied):
        await check_name(secrets.core, caller, {"name": "ann"})


@pytest.mark.parametrize(
    ("path", "has_token", "view", "cause"),
    [
        ("secret/data/a", True, MountView(), "tokens can only be used"),
        ("sys/policies/acl/a", False, MountView(), "only root"),
        ("secret/data/a", False, MountView(read_only=True), "mount's option"),
    ],
)
@in_trio
async def test_the_users_socket_takes_no_token_no_administration_and_no_write_on_a_read_only_mount(
    path, has_token, view, cause
):
    secrets = await Secrets().init()
    await secrets("update", "sys/policies/acl/all", {"policy": rule("*", "create", "update", "sudo")})
    await secrets("update", "auth/unix/users/ann", {"uid": 1000, "policies": ["all"]})
    data = {"data": {"value": "1"}} if path.startswith("secret/") else {"policy": rule("a")}
    params = {"operation": "update", "path": path, "data": data, "token": has_token and secrets.root_token}
    request = secrets_commands(secrets.core, view)["secrets.request"].for_users
    with pytest.raises(errors.AccessDenied, match=cause):
        await request(Call(params, b"", 1000, AsyncMock(), list, 1000))
