"""secrets/: values that only those may read whom a policy allows."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from aspenfs import errors
from aspenfs.trees.record import Monitor, Startup, TreeRecord

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.events.stream.decoder import Decoder
    from aspenfs.runtime.audit.trail import AuditTrail
    from aspenfs.runtime.control.command import Call, Command
    from aspenfs.runtime.membership.cluster_view import Problem
    from aspenfs.views import Resources
    from aspenfs.views.secrets.tree import SecretsTree

log = logging.getLogger(__name__)

LOOK_S: Final = 10  # between two looks whether anything is due


def _make(resources: Resources) -> SecretsTree:
    import trio

    from aspenfs.runtime.audit.trail import DIRECTORY, AuditTrail
    from aspenfs.runtime.consensus.majority import MajorityProbe
    from aspenfs.runtime.keyholder.client import KeyProcess
    from aspenfs.runtime.machine.system import SystemEntropy
    from aspenfs.secrets.audit import Heads
    from aspenfs.secrets.core import Core
    from aspenfs.secrets.members import Members
    from aspenfs.secrets.seal import Seal
    from aspenfs.secrets.system_status import Node
    from aspenfs.views.secrets.kv import KvArea
    from aspenfs.views.secrets.kv_history import MetadataArea, VersionsArea
    from aspenfs.views.secrets.pki import PkiArea
    from aspenfs.views.secrets.plain_keys import PlainKeysArea
    from aspenfs.views.secrets.transit import TransitArea
    from aspenfs.views.secrets.tree import SecretsTree

    def members(seal: Seal) -> Members | None:
        return Members(seal, resources.peers, others) if resources.peers is not None else None

    def others() -> Mapping[int, str]:
        own = resources.store.node_id
        return {node: name for node, name in resources.node_names().items() if node != own}

    trail = AuditTrail(resources.directory / DIRECTORY, resources.clock, Heads(resources.store))
    name, _, cluster_id = resources.cluster.rpartition("/")
    probe = MajorityProbe(resources.store, lambda: resources.view().leader)
    node = Node(resources.release, name, cluster_id, probe)
    core = Core(resources.store, KeyProcess(), resources.clock, SystemEntropy(),
                lambda: resources.node_names().get(resources.store.node_id, ""), members,
                trio.to_thread.run_sync, resources.uid, trail, node)  # fmt: skip
    areas = {
        ("", "kv"): KvArea,
        ("", "kv-v1"): KvArea,
        ("", "transit"): TransitArea,
        ("", "pki"): PkiArea,
        ("", "keys"): PlainKeysArea,
        (".versions", "kv"): VersionsArea,
        (".metadata", "kv"): MetadataArea,
    }
    return SecretsTree(core, areas, resources.usage)


def _control(resources: Resources, tree: SecretsTree) -> Mapping[str, Command]:
    from aspenfs.runtime.control.command import Command
    from aspenfs.runtime.methods.secrets import audit_commands, secrets_commands

    check = Command(partial(_check, tree))
    return {**secrets_commands(tree.core), **audit_commands(_trail(tree)), "secrets.check": check}


async def _check(tree: SecretsTree, call: Call) -> Mapping[str, int]:
    """Sends findings as `check` does, and returns the totals: none where there are no secrets. Sealed."""
    from aspenfs.secrets.check import check_rows

    try:
        if tree.core.seal.config is None:
            return {}
        count = await check_rows(tree.core, lambda *found: call.item(["secrets", *found, False, False]))
    except (errors.Corrupt, errors.Diverged) as error:  # the state itself is not served
        await call.item(["secrets", "", f"not checked: {error}", False, False])
        return {}
    return {"sealed_rows": count}


def _figures(tree: SecretsTree) -> Mapping[str, int]:
    from aspenfs.trees.secrets_monitor import figures

    return figures(tree.core.seal)


def _monitor(resources: Resources, tree: SecretsTree) -> Monitor:
    from aspenfs.trees.secrets_monitor import SecretsMonitor

    return SecretsMonitor(tree.core.seal)


def _trail(tree: SecretsTree) -> AuditTrail:
    from aspenfs.runtime.audit.trail import AuditTrail

    assert isinstance(tree.core.audit, AuditTrail)
    return tree.core.audit


def _problems(tree: SecretsTree) -> Sequence[Problem]:
    problem = _trail(tree).problem()
    return [problem] if problem is not None else []


def _startup(resources: Resources, tree: SecretsTree) -> Startup | None:
    from aspenfs.runtime.keyholder.auto_unseal import AutoUnseal

    return None if resources.unseal is None else AutoUnseal(tree.core, resources.store, resources.unseal)


async def _run(resources: Resources, tree: SecretsTree) -> None:
    """The audit trail, and now and then what `Upkeep` does."""
    import trio

    from aspenfs.secrets.upkeep import Upkeep

    upkeep = Upkeep(tree.core)
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_trail(tree).run)
            while True:
                await trio.sleep(LOOK_S)
                try:
                    await upkeep.take_turn()
                except errors.AspenError as error:
                    log.warning("secrets: left to the next turn: %s", error)
    finally:
        with trio.CancelScope(shield=True):
            await tree.core.seal.seal()


def _routes(resources: Resources, tree: SecretsTree) -> Sequence[BaseRoute]:
    from aspenfs.runtime.http import vault

    return vault.routes(tree.core)


def _events(resources: Resources, tree: SecretsTree) -> Decoder:
    from aspenfs.trees.secrets_events import decoder

    return decoder(tree.core)


TREE: Final = TreeRecord(
    name="secrets",
    make=_make,
    events=_events,
    commands={"secrets": ("aspenfs.cli.secrets", "secrets", "Secrets: init, unseal, get, put, status."),
              "audit": ("aspenfs.cli.audit", "audit", "Who has read and written secrets here.")},
    control=_control,
    startup=_startup,
    run=_run,
    problems=_problems,
    figures=_figures,
    monitor=_monitor,
    routes=_routes,
)
