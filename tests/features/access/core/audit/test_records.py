"""What gets a record: each request and each opened file, whatever came of it, before it is answered."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.audit.records import hash_path
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run
from tests.support.secrets.memory_trail import audited

USER = CallerCredentials(uid=1000, gid=100, pid=4242)


def test_each_request_has_one_record_with_its_result() -> None:
    async def main() -> None:
        secrets, trail = await audited()
        assert [(one.operation, one.path) for one in trail.records] == [("update", "sys/init")]
        trail.take()
        for _ in range(2):
            await secrets("update", "secret/data/a", {"data": {"x": 1}})
        await secrets("read", "secret/data/a", {"version": 1})
        for path, error in (("secret/data/b", errors.NotFound), ("nowhere/a", errors.NotFound)):
            with pytest.raises(error):
                await secrets("read", path)
        with pytest.raises(errors.AccessDenied):
            await secrets("read", "secret/data/a", caller=USER)
        with pytest.raises(errors.AccessDenied):
            await secrets("read", "secret/data/a", token="hvs.wrong")
        await secrets("delete", "secret/data/a")
        answer = await secrets("read", "secret/data/a")
        assert answer.status == 404
        assert trail.take() == [
            ("update", "ok", 1),
            ("update", "ok", 2),
            ("read", "ok", 1),
            ("read", "NotFound", 0),
            ("read", "NotFound", 0),
            ("read", "AccessDenied", 0),
            ("read", "AccessDenied", 0),
            ("delete", "ok", 0),
            ("read", "status 404", 0),
        ]

    run(main)


def test_a_record_names_who_asked_and_hides_the_path() -> None:
    async def main() -> None:
        secrets, trail = await audited()
        token = await secrets.token('path "secret/data/a" { capabilities = ["create"] }')
        accessor = (await secrets("read", "auth/token/lookup-self", token=secrets.root_token)).data
        assert accessor is not None
        trail.take()
        with pytest.raises(errors.AccessDenied):
            await secrets("read", "secret/data/a", caller=USER._replace(remote="192.0.2.1"))
        await secrets("update", "secret/data/a", {"data": {}}, token=token)
        await secrets("read", "secret/data/a", token=secrets.root_token)
        denied, written, read = trail.records
        assert denied[5:11] == (1000, 100, 4242, "", "192.0.2.1", "")
        assert written.token
        assert written.token != token
        assert read.token == accessor["accessor"]
        assert written.revision > denied.revision
        assert {one.path for one in trail.records} == {read.path}
        asked = await secrets("update", "sys/audit-hash/file", {"input": "/secret/data/a/"})
        assert asked.data == {"hash": read.path}
        assert "secret" not in read.path
        assert read.path != hash_path(b"", "secret/data/a")

    run(main)


def test_all_nodes_hide_a_path_alike() -> None:
    async def main() -> None:
        first, _ = await audited()
        second = Secrets(first.store)
        await second("update", "sys/unseal", {"key": first.shares[0]})
        answers = [await one("update", "sys/audit-hash/file", {"input": "a"}) for one in (first, second)]
        assert answers[0].data == answers[1].data

    run(main)


def test_without_room_for_a_record_nothing_is_read_written_or_unsealed() -> None:
    async def main() -> None:
        secrets, trail = await audited()
        await secrets("update", "secret/data/a", {"data": {"x": 1}})
        await secrets("update", "sys/auth/a/users", {"type": "approle"})
        trail.is_full = True
        for operation, path in (
            ("read", "secret/data/a"),
            ("update", "secret/data/a"),
            ("update", "sys/unseal"),
            ("update", "auth/token/create"),
            ("update", "auth/approle/role/role/secret-id"),
            ("update", "auth/a/users/login"),
        ):
            with pytest.raises(errors.NoSpace):
                await secrets(operation, path, {"data": {"x": 2}})
        authorizer = await secrets.core.authorizer(CallerCredentials(uid=0, gid=0))
        with pytest.raises(errors.NoSpace):
            await authorizer.check(SecretsOperation.READ, "secret/data/a")
        assert (await secrets("read", "sys/health")).status == 200
        trail.is_full = False
        answer = await secrets("read", "secret/data/a")
        assert answer.data is not None
        assert answer.data["metadata"]["version"] == 1

    run(main)


def test_a_file_has_its_record_when_the_policies_have_answered() -> None:
    async def main() -> None:
        secrets, trail = await audited()
        trail.take()
        authorizer = await secrets.core.authorizer(CallerCredentials(uid=0, gid=0, pid=7))
        await authorizer.check(SecretsOperation.READ, "secret/data/a")
        assert authorizer.may(SecretsOperation.LIST, "secret/metadata/")  # looking is no access
        stranger = await secrets.core.authorizer(USER)
        with pytest.raises(errors.AccessDenied):
            await stranger.check(SecretsOperation.DELETE, "secret/data/a")
        assert [one.pid for one in trail.records] == [7, 4242]
        assert trail.take() == [("read", "ok", 0), ("delete", "AccessDenied", 0)]

    run(main)


def test_the_state_of_the_seal_is_asked_without_record() -> None:
    async def main() -> None:
        secrets, trail = await audited()
        trail.take()
        await secrets("read", "sys/health")
        await secrets("read", "sys/seal-status")
        assert trail.take() == []
        await secrets("update", "sys/seal")
        await secrets("update", "sys/unseal", {"key": secrets.shares[0]})
        assert [(one.operation, one.path) for one in trail.records[1:]] == [("update", "sys/unseal")]
        assert secrets.shares[0] not in repr(trail.records)

    run(main)


def test_vaults_paths_of_audit_devices() -> None:
    async def main() -> None:
        secrets, _ = await audited()
        listed = await secrets("read", "sys/audit")
        assert listed.data is not None
        assert listed.data["file/"]["options"] == {"file_path": "/audit"}
        assert (await secrets("update", "sys/audit/file", {"type": "file"})).data is None
        elsewhere = {"type": "file", "options": {"file_path": "/var/log/vault.log"}}
        with pytest.raises(errors.InvalidArgument, match=r"options.file_path: .* always on, in /audit"):
            await secrets("update", "sys/audit/file", elsewhere)
        for operation, path, body in (
            ("update", "sys/audit/log", {"type": "syslog"}),
            ("update", "sys/audit/file", {"type": "file", "options": "x"}),
            ("update", "sys/audit/second", {"type": "file"}),
            ("update", "sys/audit/file", {"type": "file", "description": "ours"}),
            ("update", "sys/audit-hash/second", {"input": "a"}),
            ("delete", "sys/audit/file", {}),
            ("update", "sys/audit-hash/file", {}),
        ):
            with pytest.raises(errors.InvalidArgument):
                await secrets(operation, path, body)
        with pytest.raises(errors.NotFound):
            await secrets("read", "sys/audit/other")

    run(main)


def test_a_request_to_another_tree_has_one_record_for_all_its_checks() -> None:
    async def main() -> None:
        secrets, trail = await audited()
        token = await secrets.token('path "topics/a" { capabilities = ["read"] }')
        trail.take()
        authorizer = await secrets.core.admit(CallerCredentials(token=token), "topics")
        await authorizer.check(SecretsOperation.READ, "topics/a")
        with pytest.raises(errors.AccessDenied):
            await authorizer.check(SecretsOperation.READ, "topics/b")
        assert trail.take() == [("read", "ok", 0)]

    run(main)
