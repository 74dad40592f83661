"""The settings that members and clients have alike: mount options and variables; and a client's file."""

import os
import re
import shlex
from collections.abc import Mapping
from typing import Final

from aspenfs.daemon.mount_options import FIXED_FIELDS, FORGET, MountOptions, is_remembered
from aspenfs.features.client_mounts.core.credentials import ClientCredentials
from aspenfs.features.client_mounts.core.export import Export
from aspenfs.fuse import idle, mounts
from aspenfs.host.setting import DEFAULT, Setting, settings_of

_VARIABLES: Final = re.compile(r"ASPEN_ACCOUNTS_DIR|(AWS|SSL_CERT|REQUESTS_CA)_\w+|(?i:(https?|no)_proxy)")
_NO_SECRETS: Final = re.compile(r"\w+_(DIR|FILE|BUNDLE|PROFILE|REGION|ARN|DISABLED|MODE)|(?i:no_proxy)")


def without_secrets(variables: Mapping[str, str]) -> dict[str, str]:
    """Hides all values but those that are known to be harmless. Even a proxy's URL may have a password."""
    return {name: text if _NO_SECRETS.fullmatch(name) else "(hidden)" for name, text in variables.items()}


async def mount_settings(options: MountOptions) -> list[Setting]:
    """Returns the mount's place, options and variables, each with its source and the way to change it.

    There are three ways. A fixed option, or any option without a keeper, needs a new mount. Under a unit, an
    option that the node does not remember belongs in the unit's file, or the next start would lose it. `aspen
    restart` changes all others.
    """
    words = options.words
    unit = options.unit and shlex.quote(options.unit)
    conf = options.unit and f"/etc/aspenfs/{options.unit.partition('@')[2].removesuffix('.service')}.conf"
    by_hand = "unmount, and mount again" if options.mountpoint else "aspen stop, and start again"
    anew = f"edit {conf}; systemctl restart {unit}" if unit else by_hand
    place = {
        "cluster": options.name,
        "subtree": options.subtree,
        "path": options.mountpoint,
        "unit": options.unit,
    }
    settings = settings_of("mount", place, anew, source="command line")
    flags = _kernel_flags(options.mountpoint)
    for option in options.described():
        name = option.name
        value = option.value
        lasts = FORGET not in words and is_remembered(name)
        source = DEFAULT if not option.is_given else "remembered option" if lasts else "mount option"
        # `mount -o remount` changes the kernel's flags without telling the daemon.
        if flags.get(name, value) != value:
            value = flags[name]
            source = "remount"
        elif name == "spin_us" and value is None:
            value = idle.SPIN_US
        change = option.opposite if option.opposite and value in (True, "relatime") else option.usage
        if name in (*FIXED_FIELDS, FORGET, "bg") or not options.keeper:
            # These two have no opposite, so one turns them off by leaving them out.
            how = "without" if name in (FORGET, "bg") and value else "with"
            command = anew if unit else f"{anew} {how} -o {change}"
        elif unit and not lasts:
            command = f"put {change} into ASPEN_OPTIONS in {conf}; systemctl reload {unit}"
        else:
            target = f" {shlex.quote(options.mountpoint)}" if options.client else ""
            command = f"aspen restart{target} -o {change}"
        settings.append(Setting(f"option.{name}", value, source, command))
    variables = {name: value for name, value in os.environ.items() if _VARIABLES.fullmatch(name)}
    return settings + settings_of("variable", without_secrets(variables), anew, source="daemon's environment")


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
