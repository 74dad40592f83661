"""The handlers of sys/mounts, sys/auth, sys/remount and sys/internal/ui/mounts.

They parse the requests and format mounts as Vault does. The stored table is in
`features/access/core/mounts.py`, and the cleanup after an unmount is in `features/access/core/unsealed.py`.
"""

from collections.abc import Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.engine_types import FolderEngine, Options
from aspenfs.features.access.core.logins import lockout
from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.policies.policy import Acl
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    NO_DATA,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.unsealed import UnsealedCore

AUTH: Final = "auth/"
_TTLS: Final = ("default_lease_ttl", "max_lease_ttl")
_VISIBILITY: Final = "listing_visibility"  # only stored and shown: it concerns Vault's own login page


async def list_mounts(opened: UnsealedCore, prefix: str) -> dict[str, JSON]:
    """Lists the auth methods if `prefix` is `AUTH`, or the secrets engines if it is empty."""
    return {
        f"{path.removeprefix(prefix)}/": _show(mount)
        for path, mount in (await opened.mounts.table()).items()
        if path.startswith(AUTH) == bool(prefix) and not path.startswith("sys/")
    }


async def handle_mount(
    opened: UnsealedCore, request: SecretsRequest, prefix: str, name: str
) -> SecretsResponse:
    """Reads, adds or removes a mount: sys/auth/NAME if `prefix` is `AUTH`, or else sys/mounts/NAME."""
    path = prefix + name
    if request.operation is SecretsOperation.READ:
        return SecretsResponse(data=_show(await _existing(opened, path)))
    if path.startswith(AUTH) and not prefix:  # that would bypass the policies and the sudo of sys/auth
        raise errors.InvalidArgument(f"{path}/ is reserved for auth methods: use sys/{path}")
    if request.operation is not SecretsOperation.DELETE:
        await opened.mount(_new_mount(opened, path, request.data))
    elif name.endswith("/tune") and path not in await opened.mounts.table():
        raise errors.NotSupported("unsupported operation: this path supports read, update")
    elif (removed := await opened.mounts.remove(path)) is not None:
        await opened.drop(removed)
    return DONE


async def handle_tune(opened: UnsealedCore, request: SecretsRequest, path: str) -> SecretsResponse:
    mount = await _existing(opened, path)
    data = request.data
    if request.operation is SecretsOperation.READ:
        shown = _show(mount)
        options = {"options": shown["options"]} if shown["options"] else {}
        locks = shown["config"].pop(lockout.SETTING, {})
        return SecretsResponse(data={**shown["config"], **locks, "description": mount.description, **options})
    config = {**_config(data), **_lockout(mount.type, mount.tuning.lockout or {}, data)}
    new_options = _options(data)
    tuned = _tuned_options(opened, mount, new_options) if new_options else None
    description = fields.text(data, "description") if data.get("description") is not None else None
    await opened.mounts.tune(path, config, description, tuned)
    return DONE


async def _existing(opened: UnsealedCore, path: str) -> EngineMount:
    mount = (await opened.mounts.table()).get(path)
    if mount is None:
        raise errors.InvalidArgument(f"cannot fetch sysview for path {path}/: nothing is mounted there")
    return mount


def _tuned_options(opened: UnsealedCore, mount: EngineMount, given: Options) -> Options:
    if (engine := opened.engine_types.get(mount.type)) and engine.tune:
        return engine.tune(mount, given)
    if given.items() - mount.options.items():
        raise errors.InvalidArgument(
            f"options: a mount of type {mount.type} has no options that can be changed"
        )
    return mount.options


def _new_mount(opened: UnsealedCore, path: str, data: JSON) -> EngineMount:
    kind = fields.text(data, "type")
    options = _options(data)
    engines = {name: engine for name, engine in sorted(opened.engine_types.items()) if not engine.built_in}
    settle = next(
        (engine.settle for name, engine in engines.items() if kind in (name, *engine.aliases)), None
    )
    if settle is not None:
        kind, options = settle(kind, options)
    possible = METHODS if path.startswith(AUTH) else engines
    if kind not in possible:
        raise errors.InvalidArgument(
            f"plugin not found in the catalog: {kind[:40]}; available at this path: {', '.join(possible)}"
        )
    if options and settle is None:
        raise errors.InvalidArgument(f"options.version: {kind} has no versions; leave it out")
    sent_config = _object(data, "config")
    config = {**_config(sent_config), **_lockout(kind, {}, sent_config)}
    description = fields.text(data, "description", "") or fields.text(sent_config, "description", "")
    return EngineMount(path, kind, "", description, options, config)


def _object(data: JSON, name: str) -> JSON:
    value = data.get(name) or {}
    if not isinstance(value, Mapping):
        raise errors.InvalidArgument(f"{name}: must be an object")
    return value


def _options(data: JSON) -> Mapping[str, str]:
    version = fields.text(_object(data, "options"), "version", "")
    return {"version": version} if version else {}


def _config(data: JSON) -> JSON:
    """Returns the mount settings that a request changes. "" keeps a setting; 0 and "system" remove
    a limit.
    """
    settings: dict[str, Any] = {
        name: 0 if data[name] == "system" else fields.duration_s(data, name)
        for name in _TTLS
        if data.get(name) not in (None, "")
    }
    if token_type := fields.text(data, "token_type", ""):
        settings["token_type"] = "" if token_type == "default" else token_type
    if visibility := fields.text(data, _VISIBILITY, ""):
        if visibility not in ("hidden", "unauth"):
            raise errors.InvalidArgument(f"{_VISIBILITY}: must be hidden or unauth")
        settings[_VISIBILITY] = visibility
    return settings


def _lockout(kind: str, former: JSON, data: JSON) -> JSON:
    """Returns the mount setting for the lockout if a request changes it, else nothing."""
    sent = _object(data, lockout.SETTING)
    if all(value in (None, "") for value in sent.values()):
        return {}
    settings = lockout.changed_settings(kind, former, sent)
    return {lockout.SETTING: settings}


async def remount(opened: UnsealedCore, data: JSON) -> SecretsResponse:
    """Handles sys/remount. The move is complete when the response is sent.

    The migration id encodes the mount and its old path, so any node can report the status without a stored
    row.
    """
    source, target = (fields.text(data, name).strip("/") for name in ("from", "to"))
    await opened.remount(source, target)
    moved = await _existing(opened, target)
    return SecretsResponse(data={"migration_id": f"{moved.storage}-{source.encode().hex()}"})


async def remount_status(opened: UnsealedCore, migration_id: str) -> SecretsResponse:
    storage, _, encoded = migration_id.partition("-")
    table = await opened.mounts.table()
    mount = next((other for other in table.values() if other.storage == storage), None)
    try:
        source = bytes.fromhex(encoded).decode()
    except ValueError:
        source = ""
    if mount is None or not source:
        raise errors.NotFound
    info = {"source_mount": f"{source}/", "target_mount": f"{mount.path}/", "status": "success"}
    return SecretsResponse(data={"migration_id": migration_id, "migration_info": info})


async def preflight(
    opened: UnsealedCore, caller: CallerIdentity, path: str, data: JSON = NO_DATA
) -> SecretsResponse:
    """Describes the mount that contains `path`, or all mounts if it is empty, as KV commands need first.

    A caller sees only mounts on which its policies allow something, or for which they allow this very
    request. With the field `way`, which Vault lacks, it also gets `Folders.way` for that path. With
    `pasted`, a leading secrets/ is dropped unless a mount matches that the caller sees. The answer then has
    `pasted`, and `unambiguous` if the caller would have seen any such mount.
    """
    acl = await opened.policies.acl(caller)
    if not path:
        visible = {}
        for part, prefix in (("secret", ""), ("auth", AUTH)):
            listed = await list_mounts(opened, prefix)
            visible[part] = {name: shown for name, shown in listed.items() if acl.reaches(prefix + name)}
        return SecretsResponse(data=visible)
    mounted, sees_all = await _visible_mount(opened, acl, path)
    is_unambiguous = sees_all
    is_pasted = fields.boolean(data, "pasted")
    drops_tree = mounted is None and is_pasted and path.startswith("secrets/")
    if drops_tree:
        path = path.removeprefix("secrets/")
        mounted, sees_all = await _visible_mount(opened, acl, path)
    if mounted is not None:
        mount, below = mounted
        about = {"path": f"{mount.path}/", **_show(mount)}
        if drops_tree:
            about["pasted"] = True
            about["unambiguous"] = is_unambiguous
        if fields.boolean(data, "way") and isinstance(engine := opened.mounts.engine(mount), FolderEngine):
            about["way"] = await engine.folders.way(Subject(caller, acl), mount.path, below)
        return SecretsResponse(data=about)
    if sees_all:
        raise errors.AccessDenied(f"nothing is mounted at {path}").because(Reason.NO_ENGINE)
    # This caller must not learn which mounts exist. A missing right is the likelier cause.
    raise errors.AccessDenied(
        f"permission denied: no policy allows {path}, or nothing is mounted there"
    ).because(Reason.NO_ENGINE)


async def _visible_mount(
    opened: UnsealedCore, acl: Acl, path: str
) -> tuple[tuple[EngineMount, str] | None, bool]:
    """Looks up the mount of `path` as far as the caller may see it.

    Returns the mount with the rest of the path, or None if it is absent or hidden; and whether the caller
    would see any mount there.
    """
    mounted = await opened.mounts.find(path)
    sees_all = acl.allows(SecretsOperation.READ, f"sys/internal/ui/mounts/{path}")
    is_visible = mounted is not None and (sees_all or acl.reaches(mounted[0].path))
    return (mounted if is_visible else None), sees_all


def _show(mount: EngineMount) -> dict[str, Any]:
    """Formats a mount as Vault lists it, but with the TTL limits that are in effect."""
    tuning = mount.tuning
    config: dict[str, Any] = {
        "default_lease_ttl": min(tuning.default_s, tuning.max_s),
        "max_lease_ttl": tuning.max_s,
        "force_no_cache": False,
    }
    if mount.path.startswith(AUTH):
        config["token_type"] = tuning.token_type
    if tuning.lockout:
        config[lockout.SETTING] = {f"user_{name}": value for name, value in tuning.lockout.items()}
    if _VISIBILITY in mount.config:
        config[_VISIBILITY] = mount.config[_VISIBILITY]
    return {
        "type": mount.type,
        "description": mount.description,
        "accessor": mount.accessor,
        "uuid": mount.storage,
        "local": False,
        "seal_wrap": False,
        "external_entropy_access": False,
        **dict.fromkeys(("plugin_version", "running_plugin_version", "running_sha256"), ""),
        "options": {"version": "2", **mount.options} if mount.type == "kv" else mount.options or None,
        "config": config,
    }
