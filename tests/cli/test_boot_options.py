"""A remembered option has one home, also if fstab or INSTANCE.conf repeats it."""

import pytest

from aspenfs.cli import mount
from aspenfs.daemon.options import boot_options, last_mount
from aspenfs.daemon.options.last_mount import LastMount
from aspenfs.daemon.options.mount_options import changed_words, is_remembered, join_options, parse_mount
from aspenfs.daemon.status.next_start import NextStart
from aspenfs.host import fstab
from tests.cli.inputs import Place
from tests.support.trio_loop import in_trio

OLD, NEW, THIRD = (f"metrics=127.0.0.1:{port}" for port in (1, 2, 3))
TLS = "http=10.0.0.1:1,http_cert=/c,http_key=/k"
HTTPS = f"{TLS},trusted_proxy=10.0.0.9"


class Host:
    """A node with a boot line. Its starts take the way of `mount.aspen`, and record as the daemon does."""

    def __init__(self, place, file):
        self.place, self.file = place, file

    def edit(self, options):
        self.line = f"{options},state_dir={self.place.state.path}"
        in_fstab = f"demo {self.place.mountpoint}/ aspen {self.line} 0 0"
        self.file.write_text(in_fstab if self.file == fstab.FILE else f"ASPEN_OPTIONS={self.line}\r\n")

    def boot(self, *typed):
        arguments = mount._parse_arguments(["demo", str(self.place.mountpoint), "-o", self.line, *typed])
        arguments.options = mount._without_superseded(arguments)
        return self._serve(mount._options(arguments, foreground=False))

    def restart(self, changes):
        words = changed_words([*self.options.words, f"state_dir={self.place.state.path}"], [changes])
        return self._serve(
            parse_mount("demo", self.options.mountpoint, [join_options(words)], environ={}, uid=0)
        )

    def _serve(self, options):
        self.options = options
        boot_options.remember(options.name, self.place.state, LastMount.of(options))
        return ",".join(sorted(filter(is_remembered, options.words)))

    def was_mounted_by_0_10_0(self, options):
        last_mount.write(
            self.place.state, LastMount("/", str(self.place.mountpoint), (*options.split(),), "")
        )

    async def warnings(self):
        next_start = NextStart(self.options, list, int, self.place.state.path)
        for _ in range(2):
            await next_start.look()
        named = [finding for finding in next_start.warnings() if str(self.file) in "".join(finding)]
        return [(finding.kind.name, finding.cause) for finding in named]


@pytest.fixture(params=["fstab", "unit"])
def host(request, tmp_path, monkeypatch):
    place = Place(tmp_path)
    monkeypatch.setattr(fstab, "FILE", tmp_path / "fstab")
    monkeypatch.setattr(boot_options, "ROOT_CONFIGURATION_DIR", tmp_path)
    instance = boot_options.systemd.instance(str(place.mountpoint))
    return Host(place, fstab.FILE if request.param == "fstab" else tmp_path / f"{instance}.conf")


@pytest.mark.parametrize(
    ("line", "change", "in_force"),
    [
        (OLD, NEW, NEW),
        (OLD, "metrics=", ""),
        ("metrics=", NEW, NEW),
        ("inotify", "noinotify", ""),
        (HTTPS, "http=", ""),
        (
            HTTPS,
            "trusted_proxy=10.0.0.9,trusted_proxy=10.0.0.8",
            f"{TLS},trusted_proxy=10.0.0.8,trusted_proxy=10.0.0.9",
        ),
    ],
)
def test_a_changed_option_stays_changed_at_each_boot(host, line, change, in_force):
    host.edit(f"noatime,{line}")
    host.boot()
    assert host.restart(change) == host.boot() == host.boot() == in_force
    assert host.options.atime == "noatime"


def test_an_edited_word_counts_again_and_so_does_a_typed_one(host):
    host.edit(f"{OLD},scrub=off")
    host.boot()
    host.restart(f"{NEW},scrub=on")
    host.edit(f"{THIRD},scrub=off")
    host.restart("log_level=debug")  # this must not take the edit for an old word
    assert host.boot() == f"{THIRD},scrub=on"
    host.edit(f"{OLD},scrub=off")
    assert host.boot("-o", "scrub=off") == f"{OLD},scrub=off"


def test_a_line_with_forget_options_always_wins(host):
    host.edit(f"forget_options,{OLD}")
    host.boot()
    host.restart(NEW)
    assert host.boot() == OLD


def test_noacl_in_the_line_is_never_ignored(host):
    host.was_mounted_by_0_10_0("acl")
    host.edit("noacl")
    host.boot()
    host.boot()
    assert host.options.acl is False


@pytest.mark.parametrize(
    ("remembered", "line", "in_force"), [("", HTTPS, ""), (OLD, "metrics=", ""), (OLD, NEW, NEW)]
)
def test_at_the_upgrade_a_listener_stays_closed_if_either_side_closes_it(host, remembered, line, in_force):
    host.was_mounted_by_0_10_0(remembered)
    host.edit(line)
    assert host.boot() == host.boot() == in_force


@in_trio
async def test_the_status_names_each_difference_and_which_side_wins(host):
    host.edit(f"{OLD},scrub=off")
    host.boot()
    assert await host.warnings() == []
    host.restart(NEW)
    host.edit(f"{OLD},scrub=on")
    (at_risk, changes), (ignored, stays) = await host.warnings()
    assert (at_risk, ignored) == ("next_start_at_risk", "option_ignored")
    assert "has scrub=on, but the node runs with scrub=off" in changes
    assert f"has {OLD}, but the node runs with {NEW}" in stays
    host.edit("nosiud")
    assert "would not mount: unknown option 'nosiud'" in str(await host.warnings())
