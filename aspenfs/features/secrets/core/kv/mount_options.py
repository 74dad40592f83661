"""The option `version` of a KV mount: its validation, its upgrade, and the engine that it selects.

A mount of type `kv` is version 1 if its option `version` is "1", and version 2 otherwise.
"""

from collections.abc import Callable
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.engine_types import Options
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import SecretsEngine
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.kv.engine import KvEngine
from aspenfs.features.secrets.core.kv.unversioned import UnversionedEngine
from aspenfs.seams import Clock

ALIASES: Final = {"kv-v1": "1", "generic": "1", "kv-v2": "2"}


def is_unversioned(mount: EngineMount) -> bool:
    return mount.type == "kv" and mount.options.get("version") == "1"


def kind_of(mount: EngineMount) -> str:
    """Returns the type of a mount, or `kv-v1` for KV version 1."""
    return "kv-v1" if is_unversioned(mount) else mount.type


def engine(
    mount: EngineMount, storage: EngineStorage, clock: Clock, default_ttl_s: Callable[[], int]
) -> SecretsEngine:
    if is_unversioned(mount):
        return UnversionedEngine(storage, clock, default_ttl_s)
    return KvEngine(storage, clock)


def settle(kind: str, options: Options) -> tuple[str, Options]:
    """Returns the type and the options to store for a new mount. Raises InvalidArgument."""
    version = _version(options, ALIASES.get(kind, "2"))
    if version != ALIASES.get(kind, version):
        raise errors.InvalidArgument(f"options.version: {version} contradicts the type {kind}")
    return "kv", {**options, "version": version}


def tuned(mount: EngineMount, options: Options) -> Options:
    """Returns a mount's options after a tune request. Raises InvalidArgument for a downgrade or an
    unsupported option.
    """
    former = mount.options.get("version", "2")
    version = _version(options, former)
    if version < former:
        raise errors.InvalidArgument("options.version: cannot downgrade mount from version 2")
    return {**mount.options, **options, "version": version}


def _version(options: Options, default: str) -> str:
    if options.get("leased_passthrough", "false").lower() not in ("false", ""):
        raise errors.InvalidArgument("options.leased_passthrough is not supported by aspenfs; leave it out")
    version = options.get("version") or default
    if version not in ("1", "2"):
        raise errors.InvalidArgument(f"options.version: must be 1 or 2, not {version[:40]!r}")
    return version
