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

    from aspenfs.features.forge.service.context import ForgeService
    from aspenfs.features.site.web.site import Site


def routes(service: ForgeService) -> list[BaseRoute]:
    """Returns the route that adds the pages to the site. API clients and renderers never import them."""
    from aspenfs.features.site.web.route import SectionRoute

    def add_to(site: Site) -> None:
        from aspenfs.features.forge.web.pages import section

        section.add_to(site, service)

    return [SectionRoute(add_to)]
