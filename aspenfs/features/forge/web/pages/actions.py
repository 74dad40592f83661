"""Handles the forms on the page of an issue or patch. The tracker checks the permissions.

An edit declares the text that it began with (`Visit.shown`). A review or merge passes the `head` and `target`
of its page to the tracker. So nobody approves a commit, or overwrites a text, without having seen it.
"""

from aspenfs import errors
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.tracker.items import (
    CLOSED,
    MERGE,
    OPEN,
    RESOLVED,
    VERDICTS,
    WITHDRAW,
    TrackerItem,
)
from aspenfs.features.forge.web.pages import unsent
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import number


def names_in(text: str) -> set[str]:
    return {name.strip() for name in text.split(",")} - {""}


async def perform(repository_visit: RepositoryVisit, item: TrackerItem) -> str:
    """Carries out a submitted form. Returns the URL fragment of the item's page that shows the result.

    The form keeps the texts that were not sent.
    """
    who = repository_visit.visitor.author(repository_visit.repository)
    form = repository_visit.visit.form
    field_count = len(form)
    try:
        fragment = await _perform(repository_visit, item, who, form)
    finally:
        # A text leaves the form once it is stored, and a refusal of the next step does not undo that.
        repository_visit.visit.took_effect = len(form) < field_count
    repository_visit.visit.took_effect = True
    if " " not in form["action"]:  # else it has named the field of a thread
        form.pop(unsent.BODY, None)
    del form["action"]
    return fragment


async def _send(
    repository_visit: RepositoryVisit, item: TrackerItem, who: Principal, form: dict[str, str], only: str = ""
) -> str:
    """Sends all comments on lines and all replies, or `only` the one of that field. Each leaves the form
    once it is stored, so a refusal shows the others again. Returns the last one's URL fragment.
    """
    tracker = repository_visit.tracker
    changes = repository_visit.changes
    fragment = ""
    anchors = {
        draft.field: await changes.anchor(changes.shown_revision(item, draft.revision), draft.position)
        for draft in unsent.line_comments(form)
        if only in ("", draft.field)
    }
    threads = {field: thread for field, thread in unsent.replies(form).items() if only in ("", field)}
    for field in (*anchors, *threads):
        if field in anchors:
            comment = await tracker.open_thread(item.number, who, anchors[field], form[field])
        else:
            comment = await tracker.add_comment(item.number, who, form[field], threads[field])
        del form[field]
        fragment = f"#thread-{comment.thread}"
    return fragment


async def _perform(
    repository_visit: RepositoryVisit, item: TrackerItem, who: Principal, form: dict[str, str]
) -> str:
    """Performs the action of the button that was pressed. Returns the URL fragment to show next, if any.

    The button of a thread or line names its text field after a space.
    """
    tracker = repository_visit.tracker
    body = form.get("body", "")
    head = form.get("head", "")
    shown = repository_visit.visit.shown
    action, _, field = form.get("action", "").partition(" ")
    match action:
        case "comment":
            return await _comment(repository_visit, item, who, form)
        case "send" if field:
            if not (fragment := await _send(repository_visit, item, who, form, field)):
                raise errors.InvalidArgument("comment: must not be empty")
            return fragment
        case "resolve" | "unresolve":
            state = RESOLVED if action == "resolve" else OPEN
            return await _set_thread_state(repository_visit, item, who, form, field, state)
        case "close" | "reopen":
            await _set_state(repository_visit, item, who, form, CLOSED if action == "close" else OPEN)
        case "edit":
            present = {"title": item.title, "body": tracker.body(item.number)}
            edits = shown.edits(**present)
            expected = {name: present[name] for name in edits}
            await tracker.edit(
                item.number, who, title=edits.get("title"), body=edits.get("body"), expected=expected
            )
        case "edit-comment":
            comment = tracker.comment(item.number, number(form, "comment"))
            if shown.edits(body=comment.text):
                await tracker.edit_comment(item.number, comment.number, who, body, comment.text)
            return f"#comment-{comment.number}"
        case "labels" | "assignees" | "reviewers":
            await _change_names(repository_visit, item, who, form, action)
        case "retarget":
            if shown.edits(new_target=item.branch):
                await tracker.edit(
                    item.number, who, target=form["new_target"], expected={"target": item.branch}
                )
        case "draft" | "ready":
            await tracker.edit(item.number, who, draft=action == "draft")
        case "dismiss":
            reviewer = form.get("reviewer", "")
            review_ns = next((review.created_ns for review in item.reviews if review.author == reviewer), 0)
            shown.require_unchanged("that review", review=review_ns)
            await tracker.dismiss(item.number, who, reviewer)
            return "#merge"
        case "merge":
            _require_shown_revision(item, head)
            await _merge(repository_visit, item, who, form)
        case _ if action in VERDICTS:
            if action != WITHDRAW:
                # If the verdict would be refused, the comments on lines stay unsent too.
                _require_shown_revision(item, head)
                tracker.check_shown(item.number, head, form.get("target"))
                await _send(repository_visit, item, who, form)
            target, tip = form.get("target"), form.get("tip")
            await tracker.review(item.number, who, action, head, body, target=target, tip=tip)
            return "#merge"
        case _:
            raise errors.InvalidArgument("unknown form: reload the page")
    return ""


def _require_shown_revision(patch: TrackerItem, head: str) -> None:
    """Raises Stale in the words of the pages after a push. The tracker would name two commits."""
    is_earlier = head != patch.head and any(revision.commit == head for revision in patch.revisions)
    if is_earlier and patch.state == OPEN:
        latest = patch.revisions[-1]
        raise errors.Stale(
            f"revision {latest.number} was pushed after you had opened the page, so nothing was done: "
            "review what has changed, and then press the button again"
        )


async def _comment(
    repository_visit: RepositoryVisit, item: TrackerItem, who: Principal, form: dict[str, str]
) -> str:
    """Sends the comments on lines, the replies and the main comment. That may be empty beside others."""
    body = form.get("body", "")
    fragment = await _send(repository_visit, item, who, form)
    if fragment and not body.strip():
        return fragment
    comment = await repository_visit.tracker.add_comment(item.number, who, body)
    return f"#comment-{comment.number}"


async def _set_thread_state(
    repository_visit: RepositoryVisit,
    item: TrackerItem,
    who: Principal,
    form: dict[str, str],
    field: str,
    state: str,
) -> str:
    """Resolves or reopens the thread whose reply box is `field`, together with that reply."""
    thread = number({"thread": field[len("body:") :]}, "thread")
    await repository_visit.tracker.set_thread_state(item.number, thread, who, state, form.get(field, ""))
    form.pop(field, None)
    return f"#thread-{thread}"


async def _set_state(
    repository_visit: RepositoryVisit, item: TrackerItem, who: Principal, form: dict[str, str], state: str
) -> None:
    """Closes or reopens an item, after sending the comment that was typed with it."""
    tracker = repository_visit.tracker
    body = form.get("body", "")
    if body.strip() and tracker.may_edit(item, who):
        await tracker.add_comment(item.number, who, body)
        del form["body"]  # it is stored, whatever follows
    await tracker.edit(item.number, who, state=state)


async def _change_names(
    repository_visit: RepositoryVisit, item: TrackerItem, who: Principal, form: dict[str, str], field: str
) -> None:
    """Applies the visitor's changes to the labels, assignees or reviewers, and keeps those of others."""
    tracker = repository_visit.tracker
    shown = repository_visit.visit.shown
    shown.require_declared()
    old = names_in(shown.get(field))
    new = names_in(form[field]) if field in form else old
    changes = {"labels": tracker.label, "assignees": tracker.assign, "reviewers": tracker.request_review}
    await changes[field](item.number, who, add=sorted(new - old), remove=sorted(old - new))


async def _merge(
    repository_visit: RepositoryVisit, item: TrackerItem, who: Principal, form: dict[str, str]
) -> None:
    """Merges a patch, and then sends the comments that were typed on its page."""
    tracker = repository_visit.tracker
    body = form.get("body", "")
    await tracker.merge(
        item.number,
        who,
        head=form.get("head", ""),
        method=form.get("method", MERGE),
        message=form.get(unsent.MESSAGE, ""),
        target=form.get("target"),
        delete_branch="delete_branch" in form,
    )
    del form[unsent.MESSAGE]
    await _send(repository_visit, item, who, form)
    if body.strip():
        await tracker.add_comment(item.number, who, body)
