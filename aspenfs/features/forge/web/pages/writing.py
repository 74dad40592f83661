"""What the pages offer for writing an issue, a patch or a comment: a preview, and the script `writing.js`.

The pages work without the script (`unsent.py`). With it, the browser keeps each typed text as a draft until a
page shows it as stored, or until the sign-out clears the site's storage. The script also shows a preview and
the box for a line in place, and keeps the folded files of a diff. The daemon renders both, as it does for a
browser without scripts.
"""

from dataclasses import replace
from importlib.resources import files
from typing import Final

from aspenfs.features.forge.core.validation import check_text
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import WebPage

SCRIPT: Final = files(__package__).joinpath("writing.js").read_text(encoding="utf-8")


def with_script(page: WebPage) -> WebPage:
    """Adds the script to a page whose template has the macro `writing_script`, if its visitor may write."""
    return replace(page, script=SCRIPT, fetches=True) if page.values["may_comment"] else page


def preview(repository_visit: RepositoryVisit, tab: str) -> WebPage:
    """Shows the text of the field that the pressed button names. It stores nothing."""
    repository_visit.visitor.author(repository_visit.repository)  # refuses those who could not send it
    form = repository_visit.visit.form
    return repository_visit.page(
        "preview.html", tab, text=check_text("comment", form.get(form["preview"], ""))
    )
