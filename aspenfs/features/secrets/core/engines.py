"""The secrets engines, by the types under which they register with `AccessCore`."""

from typing import Final

from aspenfs.features.access.core.engine_types import EngineType, ExposedRows
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.secrets.core.kv import mount_options
from aspenfs.features.secrets.core.pki import PkiEngine
from aspenfs.features.secrets.core.plain_keys import MOUNT, PlainKeys
from aspenfs.features.secrets.core.ssh.engine import SshEngine
from aspenfs.features.secrets.core.transit import TransitEngine

_OF_AUTHORITY: Final = (
    ExposedRows("ca", "keys of certificate authorities", "create new authorities, and stop trusting these"),
    ExposedRows("files/", "keys and certificates in the mount, as UID/ROLE/NAME", "rmdir and mkdir them"),
)
ENGINES: Final = {
    "kv": EngineType(
        lambda it: mount_options.engine(it.mount, it.storage, it.clock, lambda: it.tuned().default_s),
        first_path="secret",
        aliases=tuple(mount_options.ALIASES),
        settle=mount_options.settle,
        tune=mount_options.tuned,
        exposed=[ExposedRows("m/", "secrets", "change them where they are used")],
    ),
    "transit": EngineType(
        lambda it: TransitEngine(it.storage, it.clock, it.entropy, it.work),
        first_path="transit",
        exposed=[
            ExposedRows("keys/", "transit keys", "rotate them, rewrap, and raise min_decryption_version"),
            ExposedRows("wrapping_key", "transit's wrapping keys", "import further keys into a new mount"),
        ],
    ),
    "pki": EngineType(
        lambda it: PkiEngine(it.storage, it.clock, it.entropy, it.work, it.tuned),
        first_path="pki",
        exposed=_OF_AUTHORITY,
    ),
    "ssh": EngineType(
        lambda it: SshEngine(it.storage, it.clock, it.entropy, it.work, it.tuned),
        exposed=_OF_AUTHORITY,
    ),
    "keys": EngineType(lambda it: PlainKeys(it.store, it.clock), built_in=MOUNT),
}
FIRST_MOUNTS: Final = {engine.first_path: kind for kind, engine in ENGINES.items() if engine.first_path}


class SecretsCore(AccessCore):
    """An `AccessCore` that has these engines from the start, for use without a daemon."""

    engine_types = ENGINES
