"""Declares the feature setup. It has no tree. Its command mounts a node, and so is in `aspenfs/cli/`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aspenfs.features.record import Feature

if TYPE_CHECKING:
    from aspenfs.features.resources import Resources
    from aspenfs.features.setup.service.rpc import SetupMethods


def _make(resources: Resources) -> SetupMethods:
    from aspenfs.features.setup.service.rpc import SetupMethods

    return SetupMethods(resources)


FEATURE: Final = Feature(
    name="setup",
    requires=("access",),
    make_service=_make,
    control=lambda _, methods: methods.commands(),
    run=lambda _, methods: methods.run(),
    monitor=lambda _, methods: methods.certificate,
)
