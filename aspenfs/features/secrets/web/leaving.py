"""The script of the editors of keys and secrets. It asks before a page with unsaved text is left.

Such text must never be stored in the browser, so there are no drafts as for comments.
"""

from typing import Final

SCRIPT: Final = """
const form = document.getElementById("editor");
const sent = () => String(new URLSearchParams(new FormData(form)));
// The form of a refused save has nothing that is stored.
const stored = "unsaved" in form.dataset ? null : sent();
let isSaving = false;

form.addEventListener("submit", () => { isSaving = true; });
addEventListener("beforeunload", event => {
  if (!isSaving && sent() !== stored) event.preventDefault();
  isSaving = false;
});

// This turns a refused save into a GET in the history, so Back opens the form and no error page. A redirect
// would do that too, but the server would have to keep the typed values for it.
history.replaceState(null, "", location.href);
"""
