"""No editor's copy gives a folder's later users the password of a secret that was erased or moved."""

import itertools
from contextlib import suppress

import pytest

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from tests.features.secrets.tree.user import User, as_root

WRITER = {"secret/+/app/*": "create read update delete list"}


async def request(user: User, operation: str, path: str, data=None):
    authorizer = await user.api.core.authorizer(CallerCredentials(uid=user.uid, gid=user.gid))
    return await authorizer.request(SecretsOperation(operation), f"secret/{path}", data or {})


async def passwords_of(user: User, name: str) -> set[bytes]:
    """Returns all values that a user can get from a secret's history, also by undeleting."""
    values = set()
    for number in range(1, 5):
        with suppress(errors.AccessDenied):
            await request(user, "update", f"undelete/{name}", {"versions": [number]})
        with suppress(errors.AccessDenied, errors.NotFound):
            values.add(await user.read(f".versions/secret/{name}/{number}"))
        with suppress(errors.AccessDenied, errors.NotFound):
            fields = (await request(user, "read", f"data/{name}", {"version": number})).data["data"]
            values |= {fields["value"].encode()} if fields else set()
    return values


async def write_versions(root: User, name: str, *values: bytes) -> None:
    for value in values:
        await root.write(f"secret/{name}", value)


async def move(root: User, names: str) -> None:
    for old, new in itertools.pairwise(names.split()):
        await root.rename(f"secret/{old}", f"secret/{new}")


@pytest.fixture
def with_folders():
    def run(main) -> None:
        async def prepared(root: User) -> None:
            await root.mkdir("secret/app")
            await root.mkdir("secret/prod")
            await main(root, await root.other(WRITER))

        as_root(prepared)

    return run


@pytest.mark.parametrize("name", [".db.swp", ".db.swpx", "db~", "#db#", ".db.kate-swp", ".swp"])
def test_unlinking_a_scratch_file_erases_all_its_versions(with_folders, name) -> None:
    async def main(root: User, writer: User) -> None:
        await write_versions(root, f"app/{name}", b"1", b"2")
        await writer.unlink(f"secret/app/{name}")
        with pytest.raises(errors.NotFound):
            await root.api("read", f"secret/metadata/app/{name}")

    with_folders(main)


@pytest.mark.parametrize("name", ["db.bak", "db.old", ".db.swp", ".swp"])
def test_a_deleted_copy_is_for_root_alone_even_after_another_write(with_folders, name) -> None:
    async def main(root: User, writer: User) -> None:
        copy = f"app/{name}"
        await write_versions(root, copy, b"1", b"2")
        assert await passwords_of(writer, copy) == {b"1", b"2"}
        await root.api("delete", f"secret/data/{copy}")  # as unlink(2) did in earlier releases
        assert await passwords_of(writer, copy) == set()
        await write_versions(writer, copy, b"3", b"4")
        assert await passwords_of(writer, copy) == {b"3", b"4"}
        assert await passwords_of(root, copy) == {b"1", b"2", b"3", b"4"}

    with_folders(main)


@pytest.mark.parametrize("cause", ["slip", "policy", "cas_required"])
def test_the_source_of_a_refused_rename_is_a_copy(with_folders, cause) -> None:
    async def main(root: User, writer: User) -> None:
        editor = await root.other(WRITER | {"secret/data/app/db": "read"}) if cause == "policy" else writer
        await root.write("secret/app/db", b'{"password": "1"}')
        await root.api("update", "secret/metadata/app/db", {"cas_required": cause == "cas_required"})
        text = b'{"password": "1",}' if cause == "slip" else b"password: 1"
        for name in ("sedX", "plain"):
            await editor.write(f"secret/app/{name}", text)
        with pytest.raises((errors.NotPermitted, errors.AccessDenied, errors.InvalidArgument)):
            await move(editor, "app/sedX app/db")
        for name in ("sedX", "plain"):
            await editor.unlink(f"secret/app/{name}")
        assert not await passwords_of(writer, "app/sedX")
        assert await passwords_of(writer, "app/plain")
        await write_versions(writer, "app/sedX", b"2", b"3")
        await move(writer, "app/plain app/sedX app/away")
        assert text not in await passwords_of(writer, "app/sedX")

    with_folders(main)


def test_a_source_that_is_corrected_after_a_refusal_is_no_copy(with_folders) -> None:
    async def main(root: User, writer: User) -> None:
        await root.write("secret/app/live", b'{"password": "1"}')
        await writer.write("secret/app/next", slip := b'{"password": "2",}')
        with pytest.raises(errors.NotPermitted):
            await move(writer, "app/next app/live")
        await writer.write("secret/app/next", b"corrected")
        await writer.unlink("secret/app/next")
        assert await passwords_of(writer, "app/next") == {slip, b"corrected"}

    with_folders(main)


def test_a_refused_rename_marks_no_source_that_its_caller_may_not_remove(with_folders) -> None:
    async def main(root: User, writer: User) -> None:
        for name in ("a", "b"):
            await root.write(f"secret/app/{name}", b"1")
        with pytest.raises(errors.AccessDenied):
            await move(await root.other({"secret/data/app/*": "read"}), "app/a app/b")
        await root.unlink("secret/app/a")
        assert await passwords_of(writer, "app/a") == {b"1"}

    with_folders(main)


@pytest.mark.parametrize(
    "way", ["", "app/tmp", "app/db.old", "app/db~ app/db.bak", "app/db.old app/db.old~ app/x"]
)
def test_a_move_by_any_way_protects_the_earlier_versions(with_folders, way) -> None:
    async def main(root: User, writer: User) -> None:
        await write_versions(root, "app/db", b"1", b"2")
        await move(root, f"app/db {way} prod/db")
        for name in ("app/db", *way.split()):
            assert await passwords_of(writer, name) == set()
        assert await passwords_of(root, "app/db") == {b"1"}
        await move(root, "prod/db app/back")
        assert await passwords_of(writer, "app/db") == {b"1"}

    with_folders(main)


def test_a_moved_backup_protects_the_versions_from_before_its_save_and_under_former_names(
    with_folders,
) -> None:
    async def main(root: User, writer: User) -> None:
        await write_versions(root, "app/first", b"1", b"2")
        await move(root, "app/first app/db app/db.bak")
        await write_versions(root, "app/db", b"3", b"4")
        assert await passwords_of(writer, "app/db") == {b"2", b"3", b"4"}
        await move(root, "app/db.bak prod/db")
        assert await passwords_of(writer, "app/db") == {b"3", b"4"}
        assert await passwords_of(writer, "app/first") == set()

    with_folders(main)


def test_a_rotation_of_backups_leaves_the_history_to_its_readers(with_folders) -> None:
    async def main(root: User, _: User) -> None:
        reader = await root.other({"secret/data/app/db": "read"})
        await write_versions(root, "app/db", b"1", b"2")
        await move(root, "app/db app/db.bak app/db.old")
        await write_versions(root, "app/db", b"3")
        assert await passwords_of(reader, "app/db") == {b"1", b"2", b"3"}

    with_folders(main)
