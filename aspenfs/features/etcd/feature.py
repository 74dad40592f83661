"""Declares the feature etcd: etcd's v3 API for the keys of kv/. It has no tree, and without `-o etcd=` no
part.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aspenfs.features.record import Feature

if TYPE_CHECKING:
    from aspenfs.control.command import Command
    from aspenfs.features.etcd.service.supervisor import EtcdSupervisor
    from aspenfs.features.resources import Resources
    from aspenfs.host.problem import ClusterProblem


def _make(resources: Resources) -> EtcdSupervisor | None:
    if resources.etcd is None:
        return None
    from aspenfs.features.etcd.service.supervisor import EtcdSupervisor

    return EtcdSupervisor(resources.etcd, resources.etcd_tls, resources.directory)


def _control(resources: Resources, supervisor: EtcdSupervisor | None) -> Mapping[str, Command]:
    if supervisor is None:
        return {}
    from aspenfs.features.etcd.service.methods import etcd_commands
    from aspenfs.features.etcd.service.permits import permit_commands

    return etcd_commands(resources) | permit_commands(resources)


async def _begin(resources: Resources, supervisor: EtcdSupervisor | None) -> None:
    if supervisor is not None:
        await supervisor.listen()


async def _run(resources: Resources, supervisor: EtcdSupervisor | None) -> None:
    if supervisor is not None:
        await supervisor.run()


def _problems(supervisor: EtcdSupervisor | None) -> Sequence[ClusterProblem]:
    return () if supervisor is None else supervisor.problems()


FEATURE: Final = Feature(
    name="etcd",
    requires=("kv", "access", "secrets"),
    make_service=_make,
    control=_control,
    begin=_begin,
    run=_run,
    problems=_problems,
)
