"""Declares the feature exports: the member's side of client mounts. A client runs `daemon/client.py`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from aspenfs.features.record import Feature

if TYPE_CHECKING:
    from aspenfs.control.command import Command
    from aspenfs.features.exports.service.server import ClientServer
    from aspenfs.features.resources import Resources


def _make_service(resources: Resources) -> ClientServer:
    from aspenfs.features.exports.service.server import ClientServer

    return ClientServer(resources)


def _control(resources: Resources, server: ClientServer) -> Mapping[str, Command]:
    from aspenfs.features.exports.service.rpc import ExportControl

    return ExportControl(server).commands()


FEATURE: Final = Feature(
    name="exports",
    requires=("files", "kv", "access", "secrets", "snapshots"),
    make_service=_make_service,
    commands={
        "export": (
            "aspenfs.features.exports.cli.export",
            "export",
            "Subtrees for hosts that are no members.",
        ),
        "client": ("aspenfs.features.exports.cli.client", "client", "Who mounts exports: add, list, revoke."),
    },
    control=_control,
    run=lambda resources, server: server.run(),
    drain=lambda server, hands_over: server.drain(hands_over),
    figures=lambda server: server.figures(),
    metric_prefix="clients",
)
