"""The secrets engines, by the types under which they register with `AccessCore`."""

from typing import Final

from aspenfs.access.core.engine_types import EngineType
from aspenfs.access.core.router import AccessCore
from aspenfs.features.secrets.core.kv import mount_options
from aspenfs.features.secrets.core.pki import PkiEngine
from aspenfs.features.secrets.core.plain_keys import MOUNT, PlainKeys
from aspenfs.features.secrets.core.ssh.engine import SshEngine
from aspenfs.features.secrets.core.transit import TransitEngine
from aspenfs.state_machine.levels import SSH_ENGINE

ENGINES: Final = {
    "kv": EngineType(
        lambda it: mount_options.engine(it.mount, it.storage, it.clock, lambda: it.tuned().default_s),
        first_path="secret",
        aliases=tuple(mount_options.ALIASES),
        settle=mount_options.settle,
        tune=mount_options.tuned,
    ),
    "transit": EngineType(
        lambda it: TransitEngine(it.storage, it.clock, it.entropy, it.work), first_path="transit"
    ),
    "pki": EngineType(
        lambda it: PkiEngine(it.storage, it.clock, it.entropy, it.work, it.tuned), first_path="pki"
    ),
    "ssh": EngineType(lambda it: SshEngine(it.storage, it.clock, it.entropy, it.work, it.tuned), SSH_ENGINE),
    "keys": EngineType(lambda it: PlainKeys(it.store), built_in=MOUNT),
}
FIRST_MOUNTS: Final = {one.first_path: kind for kind, one in ENGINES.items() if one.first_path}


class SecretsCore(AccessCore):
    """An `AccessCore` that has these engines from the start, for use without a daemon."""

    engine_types = ENGINES
