"""The rules behind `git init`, `git clone`, `git config` and `mv` in forge/, without a kernel."""

import os
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.forge.tree.bare.config import own_settings, strip_credentials
from aspenfs.features.forge.tree.bare.layout import CONFIG
from aspenfs.features.forge.tree.folders import EMPTY_FOLDERS_MAX
from aspenfs.fuse.extra_requests import RawCaller
from aspenfs.host.processes.callers import CALLERS
from tests.features.forge.paths import Paths, user
from tests.support.forge.teams import ADMIN, ANN, in_team

REMOTE = b'[remote "origin"]\n\turl = https://ann:hunter2@host/x\n'
OTHER_PROCESS = RawCaller(0, 0, 1, 0o022)
HIDDEN = RawCaller(0, 0, 0, 0o022)


async def allow(*_):
    pass


async def configure(paths, repository, settings):
    await paths.create(f"{repository}/config.lock", CONFIG + settings)
    await paths.rename(f"{repository}/config.lock", f"{repository}/config")


@pytest.mark.parametrize(
    ("url", "stored"),
    [
        (b"https://token@host/x", b"https://host/x"),
        (b"https://a:p@ss@host:8/x@y", b"https://host:8/x@y"),
        (b"https://a:p/ss@host/x", b"https://host/x"),
        (b'"https://host/x?token=a;b"', b'"https://host/x"'),
        (b"ssh://git:pass@host:22/x", b"ssh://git@host:22/x"),
        *((same, same) for same in (b"git@host:x", b"https://host:8/@a", b"file:///a@b", b"ssh://a@h:2/x")),
    ],
)
def test_credentials_are_stripped(url, stored):
    rest = b"\n[user]\n\temail = a@b\n"
    assert strip_credentials(b"url = " + url + rest) == b"url = " + stored + rest


def test_a_description_loses_only_its_credentials():
    text = b"\tdescription = See https://%bci, ask a@b\\nhttps://ci\\nWhy?\\nc@d\n"
    assert strip_credentials(text % b"ann:hunter2@") == text % b""


@pytest.mark.parametrize(
    "text",
    [
        b"[core]\nfsmonitor = x",
        b"[include]\npath = /x",
        b'[remote "a"]\nuploadpack = x',
        b"[http]\nextraHeader = secret",
        b'[remote "https://a:b@c"]\nurl = x',
        b"[user] [core]\nname = x",
        b"[user]\nname = x\\",
        b'[user]\nname = "x',
    ],
)
def test_other_settings_are_refused(text):
    with pytest.raises((errors.NotPermitted, errors.InvalidArgument)):
        own_settings(CONFIG + text)


def test_a_setting_of_the_forge_cannot_be_unset():
    with pytest.raises(errors.NotPermitted, match="hookspath"):
        own_settings(CONFIG.replace(b"hooksPath", b"#"))


@in_team
async def test_only_the_clone_reads_its_credentials_and_only_its_user_the_remote(team, tmp_path):
    paths = Paths(team, tmp_path, allow)
    await paths.mkdir("new.git")
    await configure(paths, "new.git", REMOTE)
    await paths.create("new.git/config.lock", REMOTE)
    assert await paths.read("new.git/config") == CONFIG + REMOTE
    ino = await paths.ino("new.git/config")
    assert "hunter2" not in repr((list(team.store.scan(b"g/", b"g0")), paths.tree.describe(ino)))
    paths.caller = OTHER_PROCESS
    assert (await paths.read("new.git/config")).endswith(b"https://host/x\n")
    paths.caller = user(4711)
    assert await paths.read("new.git/config") == CONFIG
    with pytest.raises(errors.AccessDenied):
        await paths.read("new.git/config.lock")
    with pytest.raises(errors.Stale):
        await paths.tree.open(ino, os.O_RDONLY, paths.caller)


@in_team
async def test_config_does_not_undo_the_change_of_another_host(team, tmp_path):
    here, there = Paths(team, tmp_path), Paths(team, tmp_path)
    await here.create("r.git/config.lock", CONFIG + b"[user]\nname = x\n")
    await configure(there, "r.git", REMOTE)
    with pytest.raises(errors.Stale):
        await here.rename("r.git/config.lock", "r.git/config")


@in_team
async def test_rmdir_takes_back_only_an_unused_clone(team, tmp_path):
    paths = Paths(team, tmp_path, allow)
    for name in ("made", "killed", "used"):
        await paths.mkdir(f"{name}.git")
        await configure(paths, f"{name}.git", REMOTE * (name != "made"))
    await team.forge.tracker(team.forge.find("used")).open_issue(ANN, "title")
    for paths.caller, name in ((user(0), "used"), (user(4711), "killed"), (OTHER_PROCESS, "made")):
        with pytest.raises(errors.NotPermitted):
            await paths.rmdir(f"{name}.git")
    with pytest.raises(errors.DirectoryNotEmpty):
        await team.forge.delete("r", ADMIN, if_unused=True)
    await paths.rmdir("killed.git")
    assert team.forge.names() == ["made", "r", "used"]


@in_team
async def test_a_folder_moves_only_if_all_its_repositories_may(team, tmp_path, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.tree.folders.RENAMES_MAX", 1)  # as in a large folder
    paths = Paths(team, tmp_path, allow)
    await team.forge.create("team/z", ADMIN)
    paths.caller = user(4711)
    await paths.mkdir("team/a.git")
    await paths.mkdir("team/empty")
    with pytest.raises(errors.NotPermitted):
        await paths.rename("team", "crew")
    assert team.forge.names() == ["r", "team/a", "team/z"]
    paths.caller = user(0)
    await paths.rename("team", "crew")
    assert await paths.listdir("") == ["crew", "r", "r.git"]
    assert await paths.listdir("crew") == ["a", "a.git", "empty", "z", "z.git"]


@in_team
async def test_empty_folders_are_bounded_and_yield_to_repositories(team, tmp_path):
    paths = Paths(team, tmp_path, allow)
    for number in range(EMPTY_FOLDERS_MAX):
        await paths.mkdir(f"f{number}")
    with pytest.raises(errors.NoSpace):
        await paths.mkdir("more")
    await paths.rmdir("f0")
    await paths.mkdir("more")
    await team.forge.create("more", ADMIN)
    assert "policy.toml" in await paths.listdir("more")
    for name in (".git", "a b.git", "a.git.git", "é"):
        with pytest.raises(errors.InvalidArgument):
            await paths.mkdir(name)


@in_team
async def test_a_folder_that_would_not_be_as_private_as_its_mode_is_refused(team, tmp_path):
    paths = Paths(team, tmp_path, allow)
    for mode in (0o700, 0o750, 0o711, 0o705):
        with pytest.raises(errors.NotPermitted, match="cannot be private"):
            await paths.tree.mkdir(paths.tree.root, b"private", mode, paths.caller)
    assert await paths.listdir("") == ["r", "r.git"]


@in_team
async def test_a_directory_of_refs_lasts_while_it_has_a_lock(team, tmp_path):
    paths = Paths(team, tmp_path)
    await team.push("refs/heads/a/b/c", team.first)
    await paths.create("r.git/refs/heads/a/b/c.lock")
    await team.push("refs/heads/a/b/c", "")
    await paths.unlink("r.git/refs/heads/a/b/c.lock")
    with pytest.raises(errors.NotFound):
        await paths.ino("r.git/refs/heads/a")


@in_team
async def test_an_index_is_its_users_and_ends_with_the_repository(team, tmp_path):
    paths = Paths(team, tmp_path)
    await paths.create("r.git/index.lock", b"entries")
    await paths.rename("r.git/index.lock", "r.git/index")
    paths.tree.drop_abandoned()
    assert await Paths(team, tmp_path).read("r.git/index") == b"entries"
    paths.caller = user(4711)
    with pytest.raises(errors.NotFound):
        await paths.ino("r.git/index")
    with pytest.raises(errors.AccessDenied):
        await paths.create("r.git/index.lock")
    await team.forge.delete("r", ADMIN)
    paths.tree.drop_abandoned()
    assert not list((tmp_path / "host-indexes").iterdir())


@in_team
async def test_a_cached_config_is_not_opened_after_a_change_on_another_host(team, tmp_path):
    here, there = Paths(team, tmp_path), Paths(team, tmp_path)
    ino = await here.ino("r.git/config")
    assert here.tree.timeouts_of(ino).entry_timeout_s
    await configure(there, "r.git", REMOTE)
    with pytest.raises(errors.Stale):
        await here.tree.open(ino, os.O_RDONLY, here.caller)
    here.caller = user(4711)
    assert not here.tree.timeouts_of(await here.ino("r.git/config")).entry_timeout_s


@in_team
async def test_a_folder_is_read_in_steps_and_again_only_after_a_change(team, tmp_path, monkeypatch):
    monkeypatch.setattr("aspenfs.features.forge.core.repositories.NAMES_A_STEP", 2)
    paths = Paths(team, tmp_path)
    team.forge.names = names = Mock(wraps=team.forge.names)
    for count in range(1, 6):
        await team.forge.create(f"many/{count}", ADMIN)
        ino = await paths.ino("many")
        await paths.tree.prepare_listing(ino)
        assert all(call.args[1] in (1, 2) for call in names.call_args_list)
        names.reset_mock()
        await paths.tree.prepare_listing(ino)
        assert len(paths.tree.list_names(ino, None, 100)[0]) == 2 * count
        names.assert_not_called()


@in_team
async def test_a_clone_is_shown_no_file_that_a_push_will_remove(team, tmp_path):
    paths, objects = Paths(team, tmp_path), "r.git/objects"
    before = await paths.listdir(objects)
    await paths.mkdir(f"{objects}/tmp_objdir-incoming-a")
    for name in ("tmp_objdir-incoming-a/one", "pack/tmp_pack_a"):
        await paths.create(f"{objects}/{name}")
    paths.caller = RawCaller(0, 0, 2**30, 0o022)  # a process that has exited
    for name in (f"pack-{'a' * 40}.keep", f"pack-{'a' * 40}.pack", "tmp_pack_left"):
        await paths.create(f"{objects}/pack/{name}")
    assert await paths.listdir(objects) == before
    assert await paths.listdir(f"{objects}/pack") == ["tmp_pack_left"]
    assert await paths.listdir(f"{objects}/tmp_objdir-incoming-a") == ["one"]


@in_team
async def test_a_shell_in_a_moved_folder_does_not_bring_the_old_name_back(team, tmp_path):
    paths = Paths(team, tmp_path, allow)
    await team.forge.create("team/a", ADMIN)
    inside = await paths.ino("team")
    await paths.rename("team", "crew")
    with pytest.raises(errors.Stale):
        await paths.tree.mkdir(inside, b"b.git", 0o755, paths.caller)
    with pytest.raises(errors.Stale):
        await paths.tree.rename(paths.tree.root, b"r.git", inside, b"r.git", 0, paths.caller)


@pytest.mark.parametrize(("count", "commits"), [(25, 1), (26, 2)])
@in_team
async def test_a_folder_moves_in_as_few_transactions_as_fit(team, tmp_path, count, commits):
    for number in range(count):
        await team.forge.create(f"team/{number}", ADMIN)
    before = team.store.revision
    await Paths(team, tmp_path, allow).rename("team", "crew")
    assert (len(team.forge.names("crew")), team.store.revision - before) == (count, commits)
    assert team.forge.follow("team/9").settings.name == "crew/9"


@in_team
async def test_a_folder_stays_whole_if_another_host_takes_one_of_the_new_names(team, tmp_path):
    async def race(caller, operation, name):
        if name == "crew/z":
            await team.forge.create(name, ADMIN)

    for name in ("team/a", "team/z"):
        await team.forge.create(name, ADMIN)
    paths = Paths(team, tmp_path, race)
    await paths.mkdir("team/empty")
    with pytest.raises(errors.AlreadyExists, match="crew/z"):
        await paths.rename("team", "crew")
    assert await paths.listdir("team") == ["a", "a.git", "empty", "z", "z.git"]


@in_team
async def test_a_clone_that_has_lost_the_mkdir_cannot_disturb_the_winner(team, tmp_path):
    here, there = Paths(team, tmp_path, allow), Paths(team, tmp_path)
    here.tree.host.callers = there.tree.host.callers = Mock(wraps=CALLERS, runs=lambda *_: True)
    for paths, paths.caller in ((here, OTHER_PROCESS), (there, user(0)), (here, user(0))):
        with pytest.raises(errors.NotFound):
            await paths.ino("new.git")
    await here.mkdir("new.git")
    await configure(here, "new.git", REMOTE)
    await here.create("new.git/config.lock")
    here.caller = OTHER_PROCESS
    with pytest.raises(errors.AlreadyExists):
        await here.unlink("new.git/config.lock")
    with pytest.raises(errors.NotPermitted):
        await here.rmdir("new.git")
    with pytest.raises(errors.AlreadyExists):
        await there.create("new.git/config.lock")
    there.caller = OTHER_PROCESS  # which has not missed it there
    await there.create("new.git/config.lock")


@in_team
async def test_a_hidden_process_is_not_taken_for_the_maker_when_it_removes_a_repository(team, tmp_path):
    paths = Paths(team, tmp_path, allow)
    paths.caller = HIDDEN
    for name in ("made", "failed"):
        await paths.mkdir(f"{name}.git")
    await configure(paths, "failed.git", REMOTE)
    await paths.rmdir("failed.git")
    with pytest.raises(errors.NotPermitted):
        await paths.rmdir("made.git")
