"""The paths of KV version 2, as in Vault: data, metadata, delete, undelete, destroy, subkeys and config.

Three things are specific to aspenfs:

- import/PATH copies a secret from another system, with its version numbers and times.
- The option `like_version` of a write lets a rollback keep the layout of a JSON file.
- The field `cas` of a deletion lets an undo spare a version that was written meanwhile.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.engine_types import FolderEngine
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields, RouteTable
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.kv.acts import as_in_vault
from aspenfs.features.secrets.core.kv.copies import is_scratch_name
from aspenfs.features.secrets.core.kv.folders import KvFolders
from aspenfs.features.secrets.core.kv.imports import import_secret
from aspenfs.features.secrets.core.kv.rows import (
    KvSettings,
    SecretMetadata,
    SecretValue,
    UnlinkFields,
    VersionMetadata,
)
from aspenfs.features.secrets.core.kv.vault_metadata import read_versions
from aspenfs.features.secrets.core.kv.versions import SecretVersion, VersionStore
from aspenfs.formats import exact_json
from aspenfs.seams import Clock

CUSTOM_MAX: Final = 64  # fields of a secret's custom metadata
CUSTOM_NAME_MAX: Final = 128  # bytes of such a field's name
CUSTOM_VALUE_MAX: Final = 512  # bytes of its value
DEPTH_MAX: Final = 100  # levels of nested fields that subkeys/ shows, unless the request has a depth
_SETTINGS: Final = Fields("max_versions cas_required delete_version_after")
METADATA_FIELDS: Final = _SETTINGS | Fields("custom_metadata", exclude_deleted=False)
_PATCH: Final = Fields("data", options=Fields("cas"), version=0)
_WRITE: Final = Fields("data", options=Fields("cas like_version"), version=0)
_LIST: Final = Fields("after limit", exclude_deleted=False)
ROUTES: Final = RouteTable(
    ApiRoute("config", read=NONE, update=_SETTINGS),
    ApiRoute(
        "data/{path*}",
        read=Fields("version"),
        create=_WRITE,
        update=_WRITE,
        patch=_PATCH,
        delete=Fields("cas"),
    ),
    ApiRoute("metadata", list=_LIST),
    ApiRoute(
        "metadata/{path*}",
        read=NONE,
        delete=NONE,
        list=_LIST,
        create=METADATA_FIELDS,
        update=METADATA_FIELDS,
        patch=METADATA_FIELDS,
    ),
    *(ApiRoute(f"{kind}/{{path*}}", update=Fields("versions")) for kind in ("delete", "undelete", "destroy")),
    ApiRoute("subkeys/{path*}", read=Fields("version depth")),
    ApiRoute("import/{path*}", update=Fields("metadata data overwrite keep dry_run")),
)


class KvEngine(FolderEngine):
    """The engine of a KV version 2 mount. The file tree reads names and attributes directly from
    `versions`.
    """

    def __init__(self, storage: EngineStorage, clock: Clock) -> None:
        self.versions = VersionStore(storage, clock)
        self.folders: KvFolders = KvFolders(self.versions, "data/")

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        matched = ROUTES.find(request.path, request.operation)
        is_list = request.operation is SecretsOperation.LIST
        # A list of data/PATH matches a route, but gets the hint about metadata/PATH too.
        if matched is None or (is_list and SecretsOperation.LIST not in matched.route.verbs):
            if request.path.rstrip("/") == "data" and not is_list:
                raise errors.InvalidArgument("the path of a secret is missing after data/")
            raise errors.NotFound(
                "no handler for this path: KV version 2 has secrets at data/PATH and lists at metadata/PATH; "
                "for version 1, which Vault's type kv means, mount the type kv-v1"
            ).because(Reason.NOT_AN_API_PATH)
        return await matched.answer(request, self._handle)

    async def _handle(self, request: SecretsRequest) -> SecretsResponse:
        operation = request.operation
        data = request.data
        if request.path == "config":
            return await self._config(operation, data)
        kind, _, path = request.path.partition("/")
        if kind == "metadata" and operation is SecretsOperation.LIST:
            return self.versions.listed(path, data)
        if kind in ("data", "subkeys") and operation is SecretsOperation.READ:
            await self._check_earlier_version(path, request)
        is_unlink = isinstance(data, UnlinkFields)
        match kind, operation:
            case "data", SecretsOperation.READ:
                return await self._read(path, fields.integer(data, "version"))
            case "data", SecretsOperation.CREATE | SecretsOperation.UPDATE:
                return await self._write(path, data)
            case "data", SecretsOperation.PATCH:
                return await self._patch(path, _object(data, "data"), _cas(data))
            case "data", SecretsOperation.DELETE if is_unlink and is_scratch_name(path):
                await self.versions.remove(path, must_be_live=True)
            case "data", SecretsOperation.DELETE:
                await self.versions.delete(path, cas=fields.integer(data, "cas"), must_exist=is_unlink)
            case "delete", SecretsOperation.CREATE | SecretsOperation.UPDATE:
                await self.versions.delete(path, _numbers(data), must_exist=is_unlink)
            case "undelete", SecretsOperation.CREATE | SecretsOperation.UPDATE:
                await self._check_not_for_root(path, min(_numbers(data)), request.caller)
                await self.versions.undelete(path, _numbers(data))
            case "destroy", SecretsOperation.CREATE | SecretsOperation.UPDATE:
                await self.versions.destroy(path, _numbers(data))
            case "subkeys", SecretsOperation.READ:
                return await self._subkeys(path, data)
            case "import", SecretsOperation.CREATE | SecretsOperation.UPDATE:
                return await self._import(path, data, request.caller)
            case "metadata", SecretsOperation.READ:
                metadata = await self.versions.metadata(path)
                if metadata is None:
                    raise errors.NotFound
                return SecretsResponse(data=_show_metadata(metadata))
            case "metadata", SecretsOperation.CREATE | SecretsOperation.UPDATE | SecretsOperation.PATCH:
                patches = operation is SecretsOperation.PATCH
                await self.versions.change_metadata(
                    path, lambda metadata: _change_metadata(metadata, data, patches), create=not patches
                )
            case "metadata", SecretsOperation.DELETE:
                await self.versions.remove(path, must_exist=is_unlink)
        return DONE

    async def exists(self, path: str) -> bool:
        """Whether a write to an API path is an update. Otherwise it needs the capability `create`."""
        kind, _, secret = path.partition("/")
        if kind not in ("data", "metadata") or not secret:
            return True
        metadata = await self.versions.metadata(secret)
        return metadata is not None and (kind == "metadata" or metadata.current > 0)

    async def tidy(self, now_ns: int) -> None:
        await self.versions.tidy(now_ns)

    # --- one path each ---

    async def _config(self, operation: SecretsOperation, data: JSON) -> SecretsResponse:
        settings = await self.versions.settings()
        if operation is SecretsOperation.READ:
            return SecretsResponse(data=_show_settings(settings))
        await self.versions.configure(_settings(data, settings))
        return DONE

    async def _check_earlier_version(self, path: str, request: SecretsRequest) -> None:
        """Raises AccessDenied for a version from before a move to a name that the caller may not read, and
        for one of a deleted copy.
        """
        number = fields.integer(request.data, "version")
        may_read = request.may_read
        if not number or may_read is None:  # the newest version, or a read by the daemon itself
            return
        if await self.versions.is_withheld(path, number, may_read):
            raise errors.AccessDenied(
                f"permission denied: the secret was moved after version {number}, "
                "which therefore also needs the right to read it under its new name"
            )
        await self._check_not_for_root(path, number, request.caller)

    async def _check_not_for_root(self, path: str, number: int, caller: CallerIdentity) -> None:
        if await self.versions.is_for_root(path, number, caller):
            raise errors.AccessDenied(
                f"permission denied: {path} is a deleted copy of another secret, "
                "so only root can read or undelete it"
            )

    async def _read(self, path: str, number: int) -> SecretsResponse:
        version = await self.versions.read(path, number)
        if version is None:
            raise errors.NotFound
        if version.value is None:
            return SecretsResponse(data={"data": None, "metadata": _version_metadata(version)}, status=404)
        shown = {"data": version.value.fields(), "metadata": _version_metadata(version)}
        return SecretsResponse(data=shown, version=version.number)

    async def _write(self, path: str, data: JSON) -> SecretsResponse:
        secret = _object(data, "data")
        cas = _cas(data)
        options = data.get("options") or {}
        if "like_version" in options:
            return await self._write_like(path, secret, cas, fields.integer(options, "like_version"))
        return _written(*await self.versions.write_fields(path, secret, cas))

    async def _write_like(self, path: str, data: JSON, cas: int | None, number: int) -> SecretsResponse:
        """Writes fields, with the exact bytes of version `number` if that has the same fields.

        The answer is the same either way, so a writer cannot use it to test a guess at that version.
        """
        value = SecretValue.of_fields(data)
        earlier = await self.versions.read(path, number)
        earlier_value = earlier.value if earlier else None
        if earlier_value is not None and exact_json.is_same(earlier_value.fields(), data):
            value = earlier_value
        return _written(*await self.versions.write(path, lambda: value, cas))

    async def _patch(self, path: str, patch: JSON, cas: int | None) -> SecretsResponse:
        def merge(newest: SecretVersion) -> SecretValue:
            assert newest.value is not None
            return SecretValue.of_fields(merged(newest.value.fields(), patch))

        return _written(*await self.versions.merge(path, merge, cas))

    async def _subkeys(self, path: str, data: JSON) -> SecretsResponse:
        version = await self.versions.read(path, fields.integer(data, "version"))
        if version is None:
            raise errors.NotFound
        if version.value is None:
            return SecretsResponse(data={"subkeys": None, "metadata": _version_metadata(version)}, status=404)
        depth = fields.integer(data, "depth") or DEPTH_MAX
        shown = {"subkeys": _skeleton(version.value.fields(), depth), "metadata": _version_metadata(version)}
        return SecretsResponse(data=shown, version=version.number)

    async def _import(self, path: str, data: JSON, caller: CallerIdentity) -> SecretsResponse:
        """Handles import/PATH. Only root may use it, since it could forge a history.

        The field `metadata` is Vault's response for metadata/PATH. `data` maps version numbers to their
        values, for the versions that the previous response reported as missing.
        """
        if "root" not in caller.policies:
            raise errors.AccessDenied("permission denied: only root can import versions")
        source = _object(data, "metadata")
        now_ns = self.versions.clock.time_ns()
        imported = SecretMetadata(now_ns, now_ns)
        _change_metadata(imported, source, patches=False)
        read_versions(imported, source)
        sent_values = _object(data, "data") if data.get("data") else {}
        values = {}
        for number_text in sent_values:
            number = fields.integer({"data": number_text}, "data")
            values[number] = SecretValue.of_fields(_object(sent_values, number_text))
        outcome = await import_secret(
            self.versions,
            path,
            imported,
            values,
            overwrites=fields.boolean(data, "overwrite"),
            dry_run=fields.boolean(data, "dry_run"),
            keeps=fields.boolean(data, "keep"),
        )
        return SecretsResponse(
            data={name: field for name, field in outcome._asdict().items() if field is not None}
        )


def merged(target: Any, patch: Any) -> Any:
    """Returns `target` with a JSON Merge Patch applied (RFC 7396 §2)."""
    if not isinstance(patch, Mapping):
        return patch
    result = dict(target) if isinstance(target, Mapping) else {}
    for name, value in patch.items():
        if value is None:
            result.pop(name, None)
        else:
            result[name] = merged(result.get(name), value)
    return result


def _skeleton(value: Any, depth: int) -> Any:
    """Returns the names of nested fields down to `depth` levels, with None in place of each value."""
    if not isinstance(value, Mapping) or not depth:
        return None
    return {name: _skeleton(item, depth - 1) for name, item in value.items()}


# --- reading requests ---


def _object(data: JSON, name: str) -> JSON:
    value = data.get(name)
    if not isinstance(value, Mapping):
        raise errors.InvalidArgument(f"no {name} provided" if value is None else f"{name}: must be an object")
    return value


def _cas(data: JSON) -> int | None:
    options = data.get("options") or {}
    if not isinstance(options, Mapping):
        raise errors.InvalidArgument("options: must be an object")
    return fields.integer(options, "cas") if options.get("cas") is not None else None


def _numbers(data: JSON) -> Sequence[int]:
    numbers = [fields.integer({"versions": number}, "versions") for number in fields.texts(data, "versions")]
    if not numbers:
        raise errors.InvalidArgument("no version number provided")
    return numbers


def _settings(data: JSON, former: KvSettings) -> KvSettings:
    settings = KvSettings(
        fields.integer(data, "max_versions", former.max_versions),
        fields.boolean(data, "cas_required", former.cas_required),
        fields.duration_s(data, "delete_version_after", former.delete_after_s),
    )
    if settings.max_versions < 0:
        raise errors.InvalidArgument(f"max_versions: must not be negative, got {settings.max_versions}")
    return settings


def check_metadata(data: JSON) -> None:
    """Raises InvalidArgument for a value that an update of any secret's metadata would refuse."""
    _change_metadata(SecretMetadata(0, 0), data, patches=False)


def _change_metadata(metadata: SecretMetadata, data: JSON, patches: bool) -> None:
    """Applies a request's settings and custom metadata. With `patches`, unnamed custom fields stay."""
    metadata.settings = _settings(data, metadata.settings)
    if "custom_metadata" not in data:
        return
    requested = data["custom_metadata"]
    if requested is not None and not isinstance(requested, Mapping):
        raise errors.InvalidArgument("custom_metadata: must be an object whose values are strings")
    if requested is None:
        custom = {}  # null removes all fields, also in a patch
    elif patches:
        custom = merged(metadata.custom, requested)
    else:
        custom = dict(requested)
    for name, value in custom.items():
        if not isinstance(value, str) or not name:
            raise errors.InvalidArgument(
                f"custom_metadata: {name[:40]!r}: the name must not be empty, and the value must be a string"
            )
        if len(name.encode()) > CUSTOM_NAME_MAX or len(value.encode()) > CUSTOM_VALUE_MAX:
            raise errors.InvalidArgument(
                f"custom_metadata: {name[:40]!r}: the name cannot exceed {CUSTOM_NAME_MAX} "
                f"bytes, and the value cannot exceed {CUSTOM_VALUE_MAX} bytes"
            )
    if len(custom) > CUSTOM_MAX:
        raise errors.InvalidArgument(
            f"custom_metadata: too many fields: {len(custom)}, the limit is {CUSTOM_MAX}"
        )
    metadata.custom = custom


# --- showing answers ---


def _show_version(version: VersionMetadata) -> dict[str, Any]:
    return {
        "created_time": fields.show_time(version.created_ns),
        "deletion_time": fields.show_time(version.deletion_ns),
        "destroyed": version.destroyed,
    }


def _show_with_writers(version: VersionMetadata) -> dict[str, Any]:
    if not version.acts:  # as before feature level 8
        return _show_version(version)
    writers = {"created_by": as_in_vault(version.created_by), "deleted_by": as_in_vault(version.deleted_by)}
    return _show_version(version) | writers


def _version_metadata(stored: SecretVersion) -> JSON:
    """Returns the `metadata` that Vault sends with a read or a write of one version."""
    return {
        **_show_version(stored.version),
        "custom_metadata": stored.metadata.custom or None,
        "version": stored.number,
    }


def _written(number: int, metadata: SecretMetadata) -> SecretsResponse:
    written = SecretVersion(number, metadata.versions[number], metadata, None)
    return SecretsResponse(data=_version_metadata(written), version=number)


def _show_settings(settings: KvSettings) -> dict[str, Any]:
    return {
        "cas_required": settings.cas_required,
        "delete_version_after": fields.show_duration(settings.delete_after_s),
        "max_versions": settings.max_versions,
    }


def _show_metadata(metadata: SecretMetadata) -> JSON:
    return {
        **_show_settings(metadata.settings),
        "created_time": fields.show_time(metadata.created_ns),
        "updated_time": fields.show_time(metadata.updated_ns),
        "current_version": metadata.current,
        "oldest_version": metadata.oldest,
        "custom_metadata": metadata.custom or None,
        **({"last_updated_by": as_in_vault(metadata.last_act)} if metadata.last_act else {}),
        "versions": {
            str(number): _show_with_writers(version) for number, version in metadata.versions.items()
        },
    }
