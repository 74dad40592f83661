"""Pages for people."""

from starlette.routing import BaseRoute

from aspenfs.runtime.forge.service import Service


def routes(service: Service) -> list[BaseRoute]:
    return []
