"""What the site offers to features with web pages.

Each name is imported at its first use: API clients need only the route, the daemon no renderer, and a
renderer nothing of the daemon.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aspenfs.features.site.web.copy_button import COPY_SCRIPT as COPY_SCRIPT
    from aspenfs.features.site.web.filters import text as text
    from aspenfs.features.site.web.forms import digest_of as digest_of
    from aspenfs.features.site.web.markup import highlight as highlight
    from aspenfs.features.site.web.markup import revealed as revealed
    from aspenfs.features.site.web.route import SectionRoute as SectionRoute
    from aspenfs.features.site.web.site import Site as Site
    from aspenfs.features.site.web.site import SiteSection as SiteSection
    from aspenfs.features.site.web.visit import ROWS as ROWS
    from aspenfs.features.site.web.visit import Visit as Visit
    from aspenfs.features.site.web.visit import WebPage as WebPage
    from aspenfs.features.site.web.visit import no_page as no_page
    from aspenfs.features.site.web.visit import number as number
    from aspenfs.features.site.web.visit import redirect as redirect
    from aspenfs.features.site.web.visit import status_of as status_of
    from aspenfs.host.cpu_budget import CpuBudget as CpuBudget
else:
    _OFFERS = {
        "route": "SectionRoute",
        "visit": "ROWS Visit WebPage no_page number redirect status_of",
        "site": "Site SiteSection",
        "copy_button": "COPY_SCRIPT",
        "filters": "text",
        "forms": "digest_of",
        "markup": "CpuBudget highlight revealed",
    }

    def __getattr__(name: str) -> object:
        for module, names in _OFFERS.items():
            if name in names.split():
                return getattr(importlib.import_module(f"{__package__}.web.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
