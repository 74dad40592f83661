"""The forge's web pages (docs/forge/pages.md), on top of `runtime/pages/`.

section.py  which page an address means; the list of repositories
place.py    a visit to one repository
files.py    directories, files, blame, downloads
commits.py  logs, commits, comparisons, branches and tags
items.py    lists of issues and patches, and the page of one
actions.py  the forms of that page
filters.py  in the rendering process: diffs as rows, bytes as text
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.routing import BaseRoute
    from starlette.types import ASGIApp

    from aspenfs.runtime.forge.service import Service


def routes(service: Service) -> list[BaseRoute]:
    """Imports late: neither clients of the APIs nor the rendering process need the handlers."""
    from aspenfs.runtime.pages.route import PagesRoute

    def load() -> ASGIApp:
        from aspenfs.runtime.forge.pages.section import site

        return site(service)

    return [PagesRoute(load)]
