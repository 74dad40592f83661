"""The feature secrets/: encrypted values with access controlled by policies. Connects its parts to the
daemon.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from aspenfs import errors
from aspenfs.features.record import Feature, Monitor, Startup

if TYPE_CHECKING:
    from starlette.routing import BaseRoute

    from aspenfs.control.command import Call, Command
    from aspenfs.events.core.decoder import EventDecoder
    from aspenfs.features.resources import Resources
    from aspenfs.features.secrets.service.audit.trail import AuditTrail
    from aspenfs.features.secrets.tree.tree import SecretsTree
    from aspenfs.host.problem import ClusterProblem

LOOK_S: Final = 10  # between two looks whether anything is due
_LOGIN: Final = "aspenfs.features.secrets.cli.login"


def _make(resources: Resources) -> SecretsTree:
    import trio

    from aspenfs.cluster.consensus.majority_probe import MajorityProbe
    from aspenfs.features.secrets.core.audit.records import TrailHeads
    from aspenfs.features.secrets.core.router import SecretsCore
    from aspenfs.features.secrets.core.seal.cluster_unseal import ClusterUnseal
    from aspenfs.features.secrets.core.seal.state import Seal
    from aspenfs.features.secrets.core.system.status import NodeDescription
    from aspenfs.features.secrets.service.audit.trail import DIRECTORY, AuditTrail
    from aspenfs.features.secrets.service.fetch import HttpFetch
    from aspenfs.features.secrets.service.keyholder.client import KeyProcess
    from aspenfs.features.secrets.service.login_work import LoginWork
    from aspenfs.features.secrets.tree.kv import KvSecretsView
    from aspenfs.features.secrets.tree.kv_history import MetadataView, VersionsView
    from aspenfs.features.secrets.tree.pki import PkiView
    from aspenfs.features.secrets.tree.plain_keys import PlainKeysView
    from aspenfs.features.secrets.tree.ssh import SshView
    from aspenfs.features.secrets.tree.transit import TransitView
    from aspenfs.features.secrets.tree.tree import SecretsTree
    from aspenfs.host.accounts import find_account
    from aspenfs.host.system import SystemEntropy

    def members(seal: Seal) -> ClusterUnseal | None:
        return ClusterUnseal(seal, resources.peers, others) if resources.peers is not None else None

    def others() -> Mapping[int, str]:
        own = resources.store.node_id
        return {node: name for node, name in resources.node_names().items() if node != own}

    trail = AuditTrail(resources.directory / DIRECTORY, resources.clock, TrailHeads(resources.store))
    name, _, cluster_id = resources.cluster.rpartition("/")
    probe = MajorityProbe(resources.store, lambda: resources.view().leader)
    node = NodeDescription(resources.release, name, cluster_id, probe)
    core = SecretsCore(
        resources.store,
        KeyProcess(),
        resources.clock,
        SystemEntropy(),
        lambda: resources.node_names().get(resources.store.node_id, ""),
        members,
        trio.to_thread.run_sync,
        resources.uid,
        trail,
        node,
        resources.mount.table("secrets"),
        fetch=HttpFetch(),
        login_work=LoginWork(),
        accounts=find_account,
    )
    if core.seal.was_open:
        core.seal.begin_takeover(trio.Event())
    areas = {
        ("", "kv"): KvSecretsView,
        ("", "kv-v1"): KvSecretsView,
        ("", "transit"): TransitView,
        ("", "pki"): PkiView,
        ("", "ssh"): SshView,
        ("", "keys"): PlainKeysView,
        (".versions", "kv"): VersionsView,
        (".metadata", "kv"): MetadataView,
    }
    return SecretsTree(core, areas, resources.usage, resources.mount.table)


def _control(resources: Resources, tree: SecretsTree) -> Mapping[str, Command]:
    from aspenfs.control.command import Command
    from aspenfs.features.secrets.service.rpc import audit_commands, secrets_commands

    check = Command(partial(_check, tree))
    return {**secrets_commands(tree.core), **audit_commands(_trail(tree)), "secrets.check": check}


async def _check(tree: SecretsTree, call: Call) -> Mapping[str, int]:
    """Verifies all sealed rows, and sends findings in the format of `check`. Returns the totals, or {} if
    there are no secrets.

    Raises Sealed if the node is sealed.
    """
    from aspenfs.features.secrets.core.check import check_rows

    try:
        if tree.core.seal.config is None:
            return {}
        count = await check_rows(tree.core, lambda *found: call.item(["secrets", *found, False, False]))
    except (errors.Corrupt, errors.Diverged) as error:  # the state itself is not served
        await call.item(["secrets", "", f"not checked: {error}", False, False])
        return {}
    return {"sealed_rows": count}


def _figures(tree: SecretsTree) -> Mapping[str, int]:
    from aspenfs.features.secrets.service.monitor import figures

    return figures(tree.core.seal)


def _monitor(resources: Resources, tree: SecretsTree) -> Monitor:
    from aspenfs.features.secrets.service.monitor import SecretsMonitor

    return SecretsMonitor(tree.core.seal)


def _trail(tree: SecretsTree) -> AuditTrail:
    from aspenfs.features.secrets.service.audit.trail import AuditTrail

    assert isinstance(tree.core.audit, AuditTrail)
    return tree.core.audit


def _problems(tree: SecretsTree) -> Sequence[ClusterProblem]:
    problem = _trail(tree).problem()
    return [*([problem] if problem is not None else []), *_trail(tree).copy_problems.values()]


def _startup(resources: Resources, tree: SecretsTree) -> Startup | None:
    from aspenfs.features.secrets.service.keyholder.auto_unseal import AutoUnseal
    from aspenfs.features.secrets.service.keyholder.handover import SecretsStartup

    unseal = None if resources.unseal is None else AutoUnseal(tree.core, resources.store, resources.unseal)
    return SecretsStartup(tree.core.seal, unseal)


async def _begin(resources: Resources, tree: SecretsTree) -> None:
    from aspenfs.features.secrets.service.keyholder.handover import take_over

    if resources.succession is not None:
        await take_over(tree.core, resources.succession, resources.unseal)


async def _hand_over(resources: Resources, tree: SecretsTree) -> None:
    from aspenfs.features.secrets.service.keyholder.handover import hand_over

    assert resources.succession is not None
    await hand_over(tree.core, resources.succession)


async def _end(resources: Resources, tree: SecretsTree) -> None:
    await tree.core.seal.seal()


async def _run(resources: Resources, tree: SecretsTree) -> None:
    """Runs the audit trail's tasks and the periodic maintenance."""
    import logging

    import trio

    from aspenfs.features.secrets.core.maintenance import SecretsMaintenance
    from aspenfs.features.secrets.service.audit.copies import copy_records

    log = logging.getLogger(__name__)
    maintenance = SecretsMaintenance(tree.core)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_trail(tree).run)
        nursery.start_soon(copy_records, tree.core, _trail(tree).batches, _trail(tree).copy_problems)
        while True:
            await trio.sleep(LOOK_S)
            try:
                await maintenance.take_turn()
            except errors.AspenError as error:
                log.warning("secrets: left to the next turn: %s", error)


def _routes(resources: Resources, tree: SecretsTree) -> Sequence[BaseRoute]:
    from aspenfs.features.secrets.web import vault

    return vault.routes(tree.core)


async def _wants_certificates(tree: SecretsTree) -> bool:
    """Returns whether this node knows of a mount of the cert method."""
    try:
        return any(mount.type == "cert" for mount in (await tree.core.opened().mounts.table()).values())
    except errors.AspenError:  # sealed, above all
        return False


def _events(resources: Resources, tree: SecretsTree) -> EventDecoder:
    from aspenfs.features.secrets.service.events import decoder

    return decoder(tree.core)


FEATURE: Final = Feature(
    name="secrets",
    requires=("kv",),
    make=_make,
    events=_events,
    commands={
        "secrets": (
            "aspenfs.features.secrets.cli.secrets",
            "secrets",
            "Secrets: init, unseal, get, put, status.",
        ),
        "identity": (
            "aspenfs.features.secrets.cli.identity",
            "identity",
            "People and machines: list, link, disable.",
        ),
        "audit": ("aspenfs.features.secrets.cli.audit", "audit", "Who has read and written secrets here."),
        "login": (_LOGIN, "login", "Get a token from a cluster, for secrets and git."),
        "logout": (_LOGIN, "logout", "Revoke the token of a login."),
        "git-credential": (_LOGIN, "git_credential", "What git runs to get the token of a login."),
    },
    control=_control,
    startup=_startup,
    begin=_begin,
    run=_run,
    end=_end,
    hand_over=_hand_over,
    problems=_problems,
    figures=_figures,
    monitor=_monitor,
    routes=_routes,
    wants_certificates=_wants_certificates,
)
