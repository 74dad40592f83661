"""The settings of files/ for `aspen config`: the lock timeout, the trash and the quotas."""

import shlex

from aspenfs.features.files.core.directory_paths import DirectoryPaths, path_text
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.core.trash.exemptions import exempt_paths
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.file_locks.timeout import lock_timeout_ms
from aspenfs.limits import SESSION_TTL_MS
from aspenfs.monitoring.setting import CLUSTER, DEFAULT, Setting


async def cluster_settings(tree: FilesTree) -> list[Setting]:
    timeout_ms = lock_timeout_ms(tree.store)
    keep_ms = trash_rows.retention_ns(tree.store) // 10**6
    source = DEFAULT if timeout_ms == SESSION_TTL_MS else CLUSTER
    is_early = trash_rows.expires_early(tree.store)
    exempt = [path_text(path) for path in exempt_paths(tree.store)]
    settings = [
        Setting("locks.timeout_ms", timeout_ms, source, "aspen lock-timeout TIME"),
        Setting("trash.keep_ms", keep_ms, CLUSTER if keep_ms else DEFAULT, "aspen trash keep TIME"),
        Setting("trash.expire_early", is_early, CLUSTER, "aspen trash expire-early on|off"),
        Setting("trash.exempt", exempt, CLUSTER if exempt else DEFAULT, "aspen trash exempt PATH"),
    ]
    paths = DirectoryPaths(tree.names)
    for directory in tree.quotas.directories():
        path = (await paths.path(directory)).decode(errors="backslashreplace")
        limits = quota_rows.limits_of(tree.store, directory) or quota_rows.NOTHING
        for name, limit in limits._asdict().items():
            command = f"aspen quota set {shlex.quote(path)} --{name} N"
            settings.append(Setting(f"quota.{path}.{name}", limit, CLUSTER if limit else DEFAULT, command))
    return settings
