"""`aspen secrets allow @GROUP` for a Unix group, as its members' programs see it."""

import json
import subprocess

import pytest

from tests.support.control.calling import REFUSED, Aspen
from tests.support.mount.mounting import Mount
from tests.support.secrets.people import rule

SMALL_LOG = True
IDS = {"primary": (4801, 4800), "added": (4802, 4802), "other": (4803, 4803)}  # the uid and gid by account


@pytest.fixture
def mount(tmp_path, monkeypatch):
    (tmp_path / "passwd").write_text("".join(f"{name}:x:{uid}:{gid}\n" for name, (uid, gid) in IDS.items()))
    (tmp_path / "group").write_text("crew:x:4800:added,removed\n")
    monkeypatch.setenv("ASPEN_ACCOUNTS_DIR", str(tmp_path))
    mount = Mount()
    try:
        yield mount.start()
    finally:
        mount.close()


def test_a_flag_includes_the_supplementary_members_and_disallow_ends_it_for_all(mount):
    def can(name, script):
        uid, gid = IDS[name]
        top = mount.mountpoint / "secrets"
        return (
            subprocess.call(["sh", "-c", f"cd {top} && {script}"], user=uid, group=gid, extra_groups=[]) == 0
        )

    def readers():
        return [name for name in IDS if can(name, "cat secret/app/db")]

    aspen = Aspen(mount.state)
    aspen("secrets init")
    aspen("secrets put secret/app/db value=1")
    assert "leaves out added, for whom" in aspen("secrets allow @crew secret/app/")
    assert readers() == ["primary"]
    said = aspen("secrets allow @crew secret/app/ --all-members --write")
    assert "@crew, as a supplementary group, may write secret/app/\n" in said
    assert readers() == ["primary", "added"]

    file = ".metadata/secret/app/db"
    edited = json.loads((mount.mountpoint / "secrets" / file).read_text()) | {"custom_metadata": {"a": "b"}}
    assert can("added", f"echo '{json.dumps(edited)}' | dd of={file}")
    assert not can("added", f"echo '{json.dumps(edited | {'max_versions': 1})}' | dd of={file}")
    assert not can("added", f"rm {file}")

    assert "without --host" in aspen("secrets disallow @crew secret/app/ --host a", REFUSED)
    aspen("secrets disallow @4800 secret/app/")
    assert readers() == []

    aspen("secrets write identity/group name=crew")
    assert "@unix:crew" in aspen("secrets allow @crew secret/app/", REFUSED)
    aspen("secrets allow @crew secret/app/ --identity")
    assert readers() == []
    aspen("secrets allow @unix:crew secret/app/")
    assert readers() == ["primary"]
    aspen("secrets disallow @crew secret/app/")
    assert readers() == []
    aspen("secrets delete identity/group/name/crew")

    aspen("secrets policy put none -", stdin=rule("secret/*", "deny"))
    aspen("secrets write auth/unix/users/none gid=4800 policies=none")
    assert "a deny rule blocks @crew from secret/app/" in aspen("secrets allow @crew secret/app/", REFUSED)
    assert readers() == []
