"""The methods `share.*`, which the control socket and /api/v1/share/ both offer.

A *share* is an export of one folder of files/, whose people all act as that folder's owner. It lists them by
lines in their grants (`share_people.py`).

    share.list     params  path, or none for all shares
    share.add      params  path; who: people and @groups; write; name; force
    share.remove   params  path; who; write: take only the right to write
    share.end      params  path
    each           result  {shares: those that it concerns, as `share_people.described` has them; notes}

The folder, the export's row and each grant have commits of their own. A share exists before it lists anybody,
and until it lists nobody. So an interrupted call leaves no right unseen, and its repetition completes it.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.acts import administering
from aspenfs.features.access.core.decision import decide
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, NAME_BYTES_MAX
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service.acting import acting_subject
from aspenfs.features.access.service.holders import resolve
from aspenfs.features.client_mounts.core.export import Export, ExportPath, check_name, check_paths
from aspenfs.features.client_mounts.service import share_people
from aspenfs.features.client_mounts.service.member.permissions import ExportUser
from aspenfs.features.client_mounts.service.member.server import ClientServer
from aspenfs.features.client_mounts.service.registry import StoredExport, admission_path
from aspenfs.features.client_mounts.service.share_survey import check_contents
from aspenfs.state_machine import levels
from aspenfs.state_machine.retry import Retry
from aspenfs.vfs.tree import Attr

POLICY_PATH: Final = "sys/shares"
# The parameters of each method.
METHODS: Final[Mapping[str, Sequence[str]]] = {
    "share.list": ("path",),
    "share.add": ("path", "who", "write", "name", "force"),
    "share.remove": ("path", "who", "write"),
    "share.end": ("path",),
}
# A share acts with this uid or gid in place of root's. Neither Debian nor systemd assigns it.
SHARE_ID: Final = 65529
_NEW_FOLDER_MODE: Final = 0o750
_OTHER_TREES: Final = {
    "kv": "`aspen secrets allow WHO keys/FOLDER/` shares keys",
    "keys": "`aspen secrets allow WHO keys/FOLDER/` shares keys",
    "secret": "`aspen secrets allow WHO PATH` shares secrets",
    "secrets": "`aspen secrets allow WHO PATH` shares secrets",
    "forge": "`aspen forge set NAME --writer WHO` shares a repository",
}


async def call(server: ClientServer, by: CallerCredentials, method: str, params: JSON) -> JSON:
    """Runs one of `METHODS` for a token or a local process. It checks and audits that caller itself."""
    core = server.resources.part(AccessCore)
    await server.registry.shares()  # unlike `permit`, it advises a member that is sealed or has no secrets
    is_change = method != "share.list"
    operation = SecretsOperation.UPDATE if is_change else SecretsOperation.READ
    allows = partial(_require_sudo, operation)
    authorizer = await core.permit(by, operation, POLICY_PATH, allows, is_only_check=is_change)
    if unknown := params.keys() - METHODS[method]:
        raise errors.InvalidArgument(
            f"no field is called {min(unknown)!r:.40}; the valid fields are {', '.join(METHODS[method])}"
        ).because(Reason.UNKNOWN_FIELD)
    request = _ShareRequest(server, by, params)
    if not is_change:
        return await request.show()
    changes = {"share.add": request.add, "share.remove": request.remove, "share.end": request.end}
    with administering(acting_subject(core, by, authorizer), method, params):
        return await changes[method]()


def _require_sudo(operation: SecretsOperation, caller: Authorizer) -> bool:
    if not caller.may_sudo(operation, POLICY_PATH):
        raise errors.AccessDenied(
            f"permission denied: no policy allows {operation.value} and sudo on {POLICY_PATH}: "
            "ask an administrator"
        )
    return True


def _checked_folder(text: str) -> ExportPath:
    tree, _, below = text.strip("/").partition("/")
    if tree != "files":
        advice = _OTHER_TREES.get(tree, "give a path such as files/team")
        raise errors.InvalidArgument(f"only folders of files/ are shared this way: {advice}")
    [folder] = check_paths([ExportPath(f"files/{below}".encode(errors="replace"), is_writable=True)])
    if not folder.names:
        raise errors.InvalidArgument("files/ cannot be shared as a whole: give a folder in it")
    return folder


def _owners_for(directory: Attr) -> ExportUser:
    return ExportUser(directory.uid or SHARE_ID, directory.gid or SHARE_ID)


class _ShareRequest:
    """One call of a caller who may make it."""

    def __init__(self, server: ClientServer, by: CallerCredentials, params: JSON) -> None:
        self._server = server
        self._registry = server.registry
        self._files = server.member.files
        self._core = server.resources.part(AccessCore)
        self._by = by
        self._params = params
        self._writes = fields.boolean(params, "write")
        # Root on a member, or the daemon's user, has all files anyway. No policy gives a right to them.
        self._has_all_files = by.token is None and by.uid in (0, self._core.owner)
        self._notes: list[str] = []

    @property
    def _folder(self) -> ExportPath:
        return _checked_folder(fields.text(self._params, "path"))

    # --- the methods ---

    async def show(self) -> JSON:
        if fields.text(self._params, "path", ""):
            return await self._result([(await self._require()).export])
        return await self._result(await self._registry.shares())

    async def add(self) -> JSON:
        folder = self._folder
        people = await self._people()  # first, since an unknown name must make nothing
        retry = Retry()
        while retry.attempt():
            with suppress(errors.Conflict):  # another call has made this folder or this share meanwhile
                share = await self._put(folder)
                break
        for person in people:
            answer = await self._grant(person, allow=[admission_path(share.name)], only_add=True)
            if person.kind == ENTITY and answer["kept_out"]:  # for a group, the route warns by itself
                self._notes.append(f"a deny rule keeps {person.listed_name} out")
        return await self._result([share])

    async def remove(self) -> JSON:
        share = (await self._require()).export
        people = await self._people()
        path = admission_path(share.name)
        lines = await share_people.lines_of(self._core, share.name)
        listed = {line.holder.id for line in lines if line.writes or not self._writes}
        verb = "write" if self._writes else "read"
        for person in people:
            if person.id not in listed:
                raise errors.InvalidArgument(
                    f"nothing was changed, since the share {share.name} does not list {person.listed_name}"
                    f"{' as a writer' if self._writes else ''}: `aspen access check {person.listed_name} "
                    f"{verb} {path}` shows any right through a group or a policy"
                ).because(Reason.NO_GRANT)
        for person in people:
            await self._grant(person, disallow=[path])
        for person in people:  # only now, since a group of theirs may have been among the others
            kept = []
            if not self._writes and await self._may(person, SecretsOperation.READ, path):
                kept.append("read")
            if await self._may(person, SecretsOperation.UPDATE, path):
                kept.append("write")
            if kept:
                self._notes.append(
                    f"{person.listed_name} can still {' and '.join(kept)} it, through a group or a policy: "
                    f"`aspen access check {person.listed_name} {kept[-1]} {path}` shows which"
                )
        return await self._result([share])

    async def end(self) -> JSON:
        stored = await self._require()
        await self._remove_lines(await share_people.lines_of(self._core, stored.export.name))
        await self._registry.delete_share(stored)
        return await self._result([])

    async def _result(self, shares: Sequence[Export]) -> JSON:
        described = await share_people.described(self._core, shares, await self._registry.exports())
        return {"shares": described, "notes": self._notes}

    # --- people ---

    async def _people(self) -> list[IdentitySubject]:
        """Returns the people and groups that the call names, each once."""
        people = {}
        for name in fields.texts(self._params, "who"):
            person = await self._person(name)
            people[person.id] = person
        if not people:
            raise errors.InvalidArgument("who: name a person or a @group")
        return list(people.values())

    async def _person(self, name: str) -> IdentitySubject:
        rows = self._core.opened().identities
        person = None
        if name.startswith("@"):
            person = await rows.get(GROUP, rows.index.named(GROUP, name[1 : NAME_BYTES_MAX + 2]))
        elif (resolved := await resolve(self._core, name)) and resolved.is_exact and resolved.holder.ids:
            person = await rows.get(ENTITY, resolved.holder.ids[0])
        if person is None:
            raise errors.NotFound(
                f"unknown name {name[:100]!r}: give a person or a @group from `aspen identity list`"
            )
        return person

    async def _grant(self, person: IdentitySubject, *, whole: bool = False, **change: object) -> JSON:
        """Changes a grant with the caller's rights. With `whole`, the parameter `write` does not apply."""
        name = f"@{person.name}" if person.kind == GROUP else person.name
        data = {"name": name, "write": self._writes and not whole, **change}
        response = await self._core.request(self._by, SecretsOperation.UPDATE, "identity/grants", data)
        self._notes += response.warnings
        return response.data or {}

    async def _remove_lines(self, lines: Sequence[share_people.ShareLine]) -> None:
        for line in {line.holder.id: line for line in lines}.values():
            await self._grant(line.holder, whole=True, disallow=[admission_path(line.name)])

    async def _may(self, holder: IdentitySubject, operation: SecretsOperation, path: str) -> bool:
        people = self._core.opened().people
        person = await (people.in_groups([holder.id]) if holder.kind == GROUP else people.named(holder.name))
        subject = await self._core.subject_of(CallerIdentity(name="", entity=person.name, person=person))
        return decide(subject, operation, path).is_allowed

    # --- the export and its folder ---

    async def _find(self, folder: ExportPath) -> StoredExport | None:
        names = [share.name for share in await self._registry.shares() if share.paths == (folder,)]
        return await self._registry.find(names[0]) if names else None

    async def _require(self) -> StoredExport:
        if (stored := await self._find(self._folder)) is None:
            raise errors.NotFound(f"{self._folder} is not shared: `aspen share` lists the shares")
        return stored

    async def _put(self, folder: ExportPath) -> Export:
        """Returns the share of a folder, after making either if necessary. Raises Conflict after a race.

        For root, an existing share adopts the folder's present owner.
        """
        former = await self._find(folder)
        name = await self._name(folder, former)
        top = await self._attr_of(folder)
        if not self._has_all_files:
            if former and top:
                return former.export
            await self._check_gives_no_files(folder, top)
        if top:
            owners = _owners_for(top)
            if former and (owners.uid, owners.gid) == (former.export.uid, former.export.gid):
                return former.export
            if not fields.boolean(self._params, "force"):
                await check_contents(self._files.tree, folder, top, owners, writes=self._writes)
        store = self._server.resources.store
        # COMPAT(0.11.0): it would let a share's readers write.
        await store.require_level(levels.SHARES)
        await self._server.port.listen()
        owners = _owners_for(top or await self._make(folder))
        if former is None:
            await self._remove_stale_lines(name)
        share = Export(name, (folder,), owners.uid, owners.gid, is_share=True)
        share = share.without_older_snapshots(await store.barrier(), former.export if former else None)
        await self._registry.put_share(share, former, self._by)
        return share

    async def _name(self, folder: ExportPath, former: StoredExport | None) -> str:
        """Returns the name of a folder's share. Raises if a new one is not valid, or is taken."""
        given = fields.text(self._params, "name", "")
        if former and given not in ("", former.export.name):
            raise errors.AlreadyExists(f"{folder} is shared as {former.export.name}: leave --name out")
        if former:
            return former.export.name
        name = check_name(given or folder.names[-1].decode().lower(), "a share, which --name sets")
        if other := await self._registry.find(name):
            if other.export.is_share and other.export.paths == (folder,):
                raise errors.Conflict(f"{folder} has just been shared")
            raise errors.AlreadyExists(f"a share or an export is called {name}: choose another with --name")
        return name

    async def _remove_stale_lines(self, name: str) -> None:
        """Removes the lines that were written for an earlier export of this name, which is gone."""
        lines = await share_people.lines_of(self._core, name)
        if await self._registry.find(name):  # the lines may be those of a call that has overtaken this one
            raise errors.Conflict(f"{name} has just been made")
        await self._remove_lines(lines)

    async def _attr_of(self, folder: ExportPath) -> Attr | None:
        with suppress(errors.NotFound):
            return await self._files.tree.getattr(await self._files.root(folder))
        return None

    async def _check_gives_no_files(self, folder: ExportPath, top: Attr | None) -> None:
        """Raises AccessDenied unless a folder is directly in files/, and is missing or has just been made."""
        is_new = top is None
        if top is not None and top.uid == SHARE_ID:  # an interrupted call may have made it
            await self._files.tree.prepare_listing(top.ino)
            names, _ = self._files.tree.list_names(top.ino, None, 1)
            is_new = not names
        if len(folder.names) > 1 or not is_new:
            raise errors.AccessDenied(
                "a login can only share a new folder directly in files/: "
                f"ask root on a member to share {folder}"
            )

    async def _make(self, folder: ExportPath) -> Attr:
        """Makes a folder that is closed to others. It gets its parent's owners, so an outer share has it."""
        tree = self._files.tree
        parent = folder._replace(path=folder.path.rpartition(b"/")[0])
        if (above := await self._attr_of(parent)) is None:
            raise errors.NotFound(f"{parent} is not a folder: create it first, without a symbolic link")
        name = folder.names[-1]
        make = partial(tree.mkdir, above.ino, name, _NEW_FOLDER_MODE, _owners_for(above))
        changes = self._server.member.filesystem.changes
        try:
            # Naming a front other than the kernel makes the member's own kernel drop the name too.
            attr = await changes.change_names(tree, [(above.ino, name)], make, self._server.directories)
        except errors.AlreadyExists:
            if await self._attr_of(folder):
                raise errors.Conflict(f"{folder} has just been made") from None
            raise errors.NotADirectory(f"{folder} is a file or a symbolic link: give a folder") from None
        self._server.directories.invalidate_all()  # as that front, it was left out
        await tree.gate.sync()
        return attr
