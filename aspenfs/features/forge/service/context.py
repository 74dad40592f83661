"""The dependencies that the forge's control methods, HTTP routes and background tasks share."""

from dataclasses import dataclass

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.resources import Resources


@dataclass(frozen=True, slots=True)
class ForgeService:
    forge: Forge
    host: GitHost
    people: PrincipalResolver
    secrets: AccessCore  # checks tokens and their policies
    resources: Resources
