"""What the site offers to features with web pages.

Each name is imported at its first use: API clients need only the route, the daemon no renderer, and a
renderer nothing of the daemon.
"""

lazy from aspenfs.features.site.web.copy_button import COPY_SCRIPT as COPY_SCRIPT
lazy from aspenfs.features.site.web.downloads import INERT as INERT
lazy from aspenfs.features.site.web.downloads import Download as Download
lazy from aspenfs.features.site.web.filters import text as text
lazy from aspenfs.features.site.web.forms import digest_of as digest_of
lazy from aspenfs.features.site.web.markup import highlight as highlight
lazy from aspenfs.features.site.web.markup import revealed as revealed
lazy from aspenfs.features.site.web.route import SectionRoute as SectionRoute
lazy from aspenfs.features.site.web.site import Site as Site
lazy from aspenfs.features.site.web.site import SiteSection as SiteSection
lazy from aspenfs.features.site.web.visit import ROWS as ROWS
lazy from aspenfs.features.site.web.visit import Visit as Visit
lazy from aspenfs.features.site.web.visit import WebPage as WebPage
lazy from aspenfs.features.site.web.visit import no_page as no_page
lazy from aspenfs.features.site.web.visit import number as number
lazy from aspenfs.features.site.web.visit import redirect as redirect
lazy from aspenfs.features.site.web.visit import status_of as status_of
lazy from aspenfs.host.cpu_budget import CpuBudget as CpuBudget
