"""What the forge's commands, HTTP routes and background work are given."""

from dataclasses import dataclass

from aspenfs.forge.forge import Forge
from aspenfs.runtime.forge.host import GitHost
from aspenfs.secrets.core import Core
from aspenfs.views import Resources
from aspenfs.views.forge.people import People


@dataclass(frozen=True, slots=True)
class Service:
    forge: Forge
    host: GitHost
    people: People
    secrets: Core  # knows tokens and their policies
    resources: Resources
