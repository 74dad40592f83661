"""Repositories by the control socket: for `aspen forge`."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final

from aspenfs import errors
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.forge.repository import Repository
from aspenfs.runtime.control_command import Call, Command
from aspenfs.runtime.forge.copies import run_git
from aspenfs.runtime.forge.packing import pack_anew
from aspenfs.runtime.forge.service import Service

FSCK_CHARS_MAX: Final = 100_000


def forge_commands(service: Service) -> Mapping[str, Command]:
    forge, who, copies = service.forge, service.people.who, service.host.git

    async def found(call: Call) -> Repository:
        await forge.store.barrier()
        repository = forge.find(call.params["name"])
        if not repository.settings.may_read(who(call.uid)):
            raise errors.AccessDenied(f"{call.params['name']}: not a reader")
        return repository

    async def create(call: Call) -> Mapping[str, Any]:
        repository = await forge.create(call.params["name"], who(call.uid), **_settings(call))
        await forge.store.committed()
        return shown(repository)

    async def list_(call: Call) -> list[Mapping[str, Any]]:
        await forge.store.barrier()
        user = who(call.uid)
        repositories = [forge.find(name) for name in forge.names(call.params.get("folder", ""))]
        return [shown(one) for one in repositories if one.settings.may_read(user)]

    async def show(call: Call) -> Mapping[str, Any]:
        return shown(await found(call))

    async def change(call: Call) -> Mapping[str, Any]:
        repository = await found(call)
        await forge.change(call.params["name"], who(call.uid), **_settings(call))
        await forge.store.committed()
        return shown(repository)

    async def rename(call: Call) -> None:
        await found(call)
        await forge.rename(call.params["name"], call.params["new_name"], who(call.uid))
        await forge.store.committed()

    async def delete(call: Call) -> None:
        await found(call)
        await forge.delete(call.params["name"], who(call.uid))
        await forge.store.committed()

    async def gc(call: Call) -> Mapping[str, Any]:
        repository = await found(call)
        if not repository.settings.may_write(who(call.uid)):
            raise errors.NotPermitted(f"{call.params['name']}: not a writer")
        await pack_anew(repository, copies, forge.clock.time_ns())
        await forge.store.committed()
        return shown(repository)

    async def fsck(call: Call) -> Mapping[str, Any]:
        async with copies.of(await found(call)) as path:
            code, said = await run_git(path, "fsck", "--full", "--no-dangling", "--no-progress")
        return {"clean": not code, "said": said[:FSCK_CHARS_MAX]}

    handlers = {"gc": gc, "fsck": fsck,
                "create": create, "list": list_, "show": show, "set": change, "rename": rename,
                "delete": delete}  # fmt: skip
    return {f"forge.{name}": Command(handler) for name, handler in handlers.items()}


def _settings(call: Call) -> dict[str, Any]:
    return {name: value for name, value in call.params.items() if name != "name" and value is not None}


def shown(repository: Repository) -> Mapping[str, Any]:
    """What people see of a repository."""
    settings, refs = asdict(repository.settings), repository.refs
    head = refs.get(b"HEAD") or b""
    packs = [pack for pack in repository.packs.values() if not pack.retired_ns]
    return {
        **{
            name: settings[name]
            for name in ("name", "description", "readers", "writers", "rules", "created_ns")
        },
        "branch": head.removeprefix(SYMBOLIC + b"refs/heads/").decode(errors="replace"),
        "branches": sum(1 for _ in refs.below(b"refs/heads/")),
        "tags": sum(1 for _ in refs.below(b"refs/tags/")),
        "packs": len(packs),
        "bytes": sum(pack.size + pack.index_size for pack in packs),
    }
