"""Logs the grant that a chown(2) of a secret was probably meant to make.

A secret stores no owner, so after `install -o app` the service still gets ENOENT. The call must succeed, or
programs that copy owners would fail.
"""

import logging

from aspenfs.features.secrets.tree.engines.kv import KvSecretsView
from aspenfs.features.secrets.tree.key_names import as_bytes
from aspenfs.features.secrets.tree.views import WATCHER, UserPath, Views
from aspenfs.host.accounts import find_ids, user_name
from aspenfs.stored.undo_commands import command_line, shell_word

log = logging.getLogger(__name__)


async def log_ignored_owner(views: Views, path: str, owner: int, uid: int) -> None:
    """Logs a warning unless `owner` may read the secret at `path`. `uid` has called chown(2)."""
    if views.client is not None:  # all its users have the rights of its token, so no grant would help
        return
    account = find_ids(str(owner))
    gid = account.gid if account else owner
    view, authorizer, _ = await views.at(UserPath(path, owner, gid), WATCHER)
    if not isinstance(view, KvSecretsView):
        return
    _, secret, secret_path = await views.value_at(path)
    if view.may_read(authorizer, secret):
        return
    user = shell_word(as_bytes(user_name(owner) or str(owner)))
    allow = command_line(f"aspen secrets allow {user}", as_bytes(secret_path))
    cause = f"only policies grant access, and {user} may not read it"
    shown = shell_word(as_bytes(secret_path))
    log.warning("ignored the new owner of %s uid=%d: %s; to share it, run: %s", shown, uid, cause, allow)
