"""The settings that members and clients have alike: mount options and variables; and a client's file."""

import os
import re
import shlex
from collections.abc import Mapping
from typing import Final

from aspenfs.daemon.options.mount_options import (
    FIXED_FIELDS,
    FORGET,
    DescribedOption,
    MountOptions,
    is_remembered,
)
from aspenfs.features.client_mounts.core.credentials import ClientCredentials
from aspenfs.features.client_mounts.core.export import Export
from aspenfs.fuse import idle, mounts
from aspenfs.monitoring.setting import DEFAULT, Setting, settings_of

_VARIABLES: Final = re.compile(r"ASPEN_ACCOUNTS_DIR|(AWS|SSL_CERT|REQUESTS_CA)_\w+|(?i:(https?|no)_proxy)")
_NO_SECRETS: Final = re.compile(r"\w+_(DIR|FILE|BUNDLE|PROFILE|REGION|ARN|DISABLED|MODE)|(?i:no_proxy)")


def without_secrets(variables: Mapping[str, str]) -> dict[str, str]:
    """Hides all values but those that are known to be harmless. Even a proxy's URL may have a password."""
    return {name: text if _NO_SECRETS.fullmatch(name) else "(hidden)" for name, text in variables.items()}


async def mount_settings(options: MountOptions) -> list[Setting]:
    """Returns the mount's place, options and variables, each with its source and the way to change it."""
    place = {
        "cluster": options.name,
        "subtree": options.subtree,
        "path": options.mountpoint,
        "unit": options.unit,
    }
    mount_anew = _how_to_mount_anew(options)
    kernel_flags = _kernel_flags(options.mountpoint)
    variables = {name: value for name, value in os.environ.items() if _VARIABLES.fullmatch(name)}
    return [
        *settings_of("mount", place, mount_anew, source="command line"),
        *(_option_setting(options, option, kernel_flags) for option in options.described()),
        *settings_of("variable", without_secrets(variables), mount_anew, source="daemon's environment"),
    ]


def _option_setting(
    options: MountOptions, option: DescribedOption, kernel_flags: Mapping[str, bool]
) -> Setting:
    name = option.name
    value = option.value
    if kernel_flags.get(name, value) != value:
        # `mount -o remount` has changed it, without telling the daemon.
        value = kernel_flags[name]
        source = "remount"
    elif not option.is_given:
        source = DEFAULT
    elif _outlasts_mount(options, name):
        source = "remembered option"
    else:
        source = "mount option"
    if name == "spin_us" and value is None:
        value = idle.SPIN_US
    return Setting(f"option.{name}", value, source, _how_to_change(options, option._replace(value=value)))


def _how_to_change(options: MountOptions, option: DescribedOption) -> str:
    """Returns the command that changes an option.

    A fixed option, or any option without a keeper, needs a new mount. Under a unit, an option that the node
    does not remember belongs in the unit's file, or the next start would lose it. `aspen restart` changes all
    others.
    """
    is_on = option.value in (True, "relatime")
    word = option.opposite if option.opposite and is_on else option.usage
    if option.name in (*FIXED_FIELDS, FORGET, "bg") or not options.keeper:
        if options.unit:
            return _how_to_mount_anew(options)
        # These two have no opposite, so one turns them off by leaving them out.
        how = "without" if option.name in (FORGET, "bg") and option.value else "with"
        return f"{_how_to_mount_anew(options)} {how} -o {word}"
    if options.unit and not _outlasts_mount(options, option.name):
        reload = f"systemctl reload {shlex.quote(options.unit)}"
        return f"put {word} into ASPEN_OPTIONS in {_unit_file(options.unit)}; {reload}"
    target = f" {shlex.quote(options.mountpoint)}" if options.client else ""
    return f"aspen restart{target} -o {word}"


def _outlasts_mount(options: MountOptions, name: str) -> bool:
    """Whether the same mount command would inherit this option next time."""
    return FORGET not in options.words and is_remembered(name)


def _how_to_mount_anew(options: MountOptions) -> str:
    if options.unit:
        return f"edit {_unit_file(options.unit)}; systemctl restart {shlex.quote(options.unit)}"
    return "unmount, and mount again" if options.mountpoint else "aspen stop, and start again"


def _unit_file(unit: str) -> str:
    """Returns the configuration of a unit, such as /etc/aspenfs/mnt-a.conf for aspenfs@mnt-a.service."""
    instance = unit.partition("@")[2].removesuffix(".service")
    return f"/etc/aspenfs/{instance}.conf"


def _kernel_flags(mountpoint: str) -> dict[str, bool]:
    """Returns the options that `mount -o remount` changes without the daemon."""
    if not mountpoint or (mount := mounts.find_mount(mountpoint)) is None:
        return {}
    allowed = {name: f"no{name}" not in mount.options for name in ("dev", "suid", "exec")}
    return {"ro": "ro" in mount.options, **allowed}


async def client_settings(options: MountOptions, known: ClientCredentials, export: Export) -> list[Setting]:
    of_client = {
        "name": known.client,
        "login": known.login and repr(known.login),
        "pinned_addresses": known.addresses if known.is_pinned else (),
    }
    change = f"on a member: aspen export create --replace {known.export} PATH... [OPTIONS]"
    return [
        *await mount_settings(options),
        *settings_of("client", of_client, "aspen attach LINE DIR", source=str(options.client)),
        *settings_of("export", export.described(), change),
    ]
