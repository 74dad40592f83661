"""The forge's web pages (docs/forge/pages.md), built on `features/site/web/`.

section.py            maps addresses to pages; the list of repositories
repository_visit.py   the context of a request for a page of one repository
files.py              directories, files, blame, downloads
commits.py            logs, commits, comparisons, branches and tags
items.py              lists of issues and patches, and the page of each
actions.py            the forms on that page
filters.py            template filters, which run in the rendering process
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.routing import BaseRoute
    from starlette.types import ASGIApp

    from aspenfs.features.forge.service.context import ForgeService


def routes(service: ForgeService) -> list[BaseRoute]:
    """Returns the route to the pages. It imports the handlers lazily: API clients and renderers do not need
    them.
    """
    from aspenfs.features.site.web.route import PagesRoute

    def load() -> ASGIApp:
        from aspenfs.features.forge.web.pages.section import site

        return site(service)

    return [PagesRoute(load)]
