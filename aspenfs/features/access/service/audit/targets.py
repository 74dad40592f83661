"""Lists the names and paths under which audit records show what was done to a person or a group."""

from collections.abc import Iterator

from aspenfs.features.access.core.audit.targets import GROUP_PATHS, Target
from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.identity import guests
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.audit.paths import may_see
from aspenfs.features.access.service.holders import Holder, HolderLogin


async def target_of(core: AccessCore, holder: Holder, viewer: Subject | None) -> Target:
    """Returns a holder as the target of acts. It has only those paths that `viewer` may see in clear."""
    if holder.group:
        name = IdentityIndex(core.store).name_of(holder.group)
        names = {holder.group, f"@{name}"}
        paths = [f"identity/group/id/{holder.group}", f"identity/group/name/{name}"]
    else:
        names = {holder.name, *holder.ids, *map(str, holder.logins)}
        # A renamed person's earlier records have the name that their user still has.
        names |= {login.name for login in holder.logins if login.mount.type == "userpass"}
        if holder.is_deleted:
            names.add(f"userpass:{holder.name}")
        if holder.uid is not None:
            names.add(holder.account)
        paths = list(_paths_of(holder))
    # The lists of a topic have numbers.
    if holder.uid is not None:
        names.add(f"uid:{holder.uid}")
    if holder.gid is not None:
        names.add(f"gid:{holder.gid}")
    lower_names = sorted(name.lower() for name in names if name)
    if viewer is None or not core.seal.is_open:
        return Target(lower_names)
    paths = [path for path in paths if may_see(viewer, path)]  # a match would tell what a hash stands for
    hashed = await core.opened().path_hashes.load()
    return Target(
        lower_names, [str(hashed(path)) for path in paths], [str(hashed(path)) for path in GROUP_PATHS]
    )


def _paths_of(holder: Holder) -> Iterator[str]:
    for id_ in holder.ids:
        yield f"identity/entity/id/{id_}"
    yield f"identity/entity/name/{holder.name}"
    yield f"sys/policies/acl/{guests.policy_name(holder.name)}"
    if holder.is_deleted:  # its logins are no longer known
        yield from _paths_of_user(f"auth/userpass/users/{holder.name}")
    for login in holder.logins:
        yield from _paths_of_login(login)


def _paths_of_login(login: HolderLogin) -> Iterator[str]:
    mount = login.mount
    if mount.type == "userpass":
        yield from _paths_of_user(f"{mount.path}/users/{login.name}")
        yield f"sys/locked-users/{mount.accessor}/unlock/{login.name}"
    elif mount.type == "approle":
        for below in ("", "/policies", "/secret-id", "/custom-secret-id", "/secret-id-accessor/destroy"):
            yield f"{mount.path}/role/{login.name}{below}"


def _paths_of_user(user: str) -> list[str]:
    return [user + below for below in ("", "/password", "/policies", "/second-factor", "/invitation")]
