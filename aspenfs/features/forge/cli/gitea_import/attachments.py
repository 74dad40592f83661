"""Saves Gitea's releases and attachments, which the forge has no place for, in a folder.

    attachments/UUID/FILE                 each file, at the path of its link in a text
    releases/TAG/release.md               the fields and the notes of a release
    releases/TAG/FILE                     hard links to the files of a release,
    issues/N/description/FILE             of an issue,
    issues/N/DATE-LOGIN-ID/FILE           and of a comment
    pulls/N/...                           the same for a pull request, also for its reviews
    reviews-cache.json                    the attachments of the reviews of closed pull requests

The content behind a UUID never changes, so a file that is in attachments/ is not downloaded again. Nothing is
ever deleted.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from http.client import HTTPMessage
from typing import Final, NamedTuple

from aspenfs.console.progress import ProgressReporter
from aspenfs.features.forge.cli.gitea_import.comparison import Comparison
from aspenfs.features.forge.cli.gitea_import.conversion import Json, submitted
from aspenfs.features.forge.cli.gitea_import.folder import Folder, Parts, file_name
from aspenfs.features.forge.cli.gitea_import.losses import numbered, some
from aspenfs.features.forge.cli.gitea_import.source import UUID, NotSupplied, Refused, Source

_NOTES: Final = "release.md"
_CACHE: Final = ("reviews-cache.json",)
_LINK: Final = re.compile(rf"(?<![\w-])attachments/({UUID.pattern})")
_COMMENT_OF_REVIEW: Final = re.compile(r"#issuecomment-(\d+)$")  # in its html_url
_HIDDEN_DRAFTS: Final = (
    "drafts of releases, if there are any; Gitea lists them only for a writer's token with the scope "
    "write:repository"
)


class _Text(NamedTuple):
    """A release, description, comment or review, as far as its files are concerned."""

    place: str  # for the report: "#7", or "the release v1"
    folder: Parts
    assets: Sequence[Json]  # the attachments that Gitea lists for it
    links: Sequence[str]  # the UUIDs that it links to


class AttachmentSaver:
    """Saves the files of one repository, counts them in `comparison`, and names the losses in `notes`.

    A file that Gitea does not supply is reported and stops nothing. A broken network or disk raises Failure.
    """

    def __init__(
        self,
        source: Source,
        folder: Folder,
        progress: ProgressReporter,
        comparison: Comparison,
        notes: list[str],
    ) -> None:
        self._source = source
        self._folder = folder
        self._progress = progress
        self._comparison = comparison
        self._notes = notes
        self._counts = Counter[str]()

    def summary(self) -> str:
        counts = ", ".join(f"{what} ({count})" for what, count in self._counts.items())
        return f"{counts or 'nothing'} in {self._folder.path}"

    def save(
        self,
        about: Json,
        issues: Mapping[int, Json],
        comments: Mapping[int, Sequence[Json]],
        must_read_reviews: Callable[[Json], bool],
    ) -> None:
        """Saves all. `must_read_reviews` says of a pull request whether the cache may be out of date."""
        texts = self._save_releases(about)
        for number, issue in sorted(issues.items()):
            texts.append(_text(f"#{number}", _folder_in(issue, "description"), issue, issue.get("assets")))
            texts += (_comment(issue, comment, comment.get("assets")) for comment in comments[number])
        pulls = [issue for _, issue in sorted(issues.items()) if issue.get("pull_request")]
        texts += self._review_texts(pulls, must_read_reviews)
        self._save_listed(texts)
        self._save_linked(texts)

    # --- releases ---

    def _save_releases(self, about: Json) -> list[_Text]:
        """Saves the notes of each release, and returns the releases, whose files are still to be saved."""
        self._progress.say("saving releases")
        try:
            releases = [release for release, _ in self._source.listing("/releases")]
        except Refused:  # they are switched off, or hidden from this account
            releases = []
        published = sum(not release["draft"] for release in releases)
        unlisted = max(0, about.get("release_counter", 0) - published)
        self._comparison.count("releases", 0, len(releases) + unlisted)
        if unlisted:
            self._comparison.missing.append(
                f"releases that Gitea counts and does not list ({unlisted}): switch releases on, "
                "and let the token's account read them"
            )
        if published == len(releases):
            self._notes.append(_HIDDEN_DRAFTS)
        return [
            self._save_release(name, release)
            for name, release in _by_unique_name(releases, "tag_name").items()
        ]

    def _save_release(self, name: str, release: Json) -> _Text:
        assets = release.get("assets") or ()
        # Forgejo lets a release have links to other sites among its files.
        external = [asset for asset in assets if asset.get("type") == "external"]
        files = [asset for asset in assets if asset not in external]
        text = _text(f"the release {release['tag_name']}", ("releases", name), release, files)
        self._folder.update((*text.folder, _NOTES), _release_notes(release, _names(text), external))
        self._counts["releases"] += 1
        self._comparison.count("releases", 1, 0)
        if external:
            self._notes.append(
                f"the files of {text.place} that are on other sites ({len(external)}); "
                f"its {_NOTES} has their addresses"
            )
        return text

    # --- reviews ---

    def _review_texts(self, pulls: Sequence[Json], must_read: Callable[[Json], bool]) -> list[_Text]:
        """Returns the reviews and comments on lines that have files or links.

        Gitea's lists omit their attachments, so each one takes a request. The cache saves those requests. It
        maps the id and the time of the last change of a closed pull request to its texts.
        """
        former = self._read_cache()
        cache: dict[str, list[_Text]] = {}
        texts: list[_Text] = []
        refused: list[int] = []
        for done, pull in enumerate(pulls):
            self._progress.say("listing the attachments of reviews", done, len(pulls))
            key = f"{pull['id']} {pull['updated_at']}"
            if key in former and not must_read(pull):
                pull_texts, is_whole = former[key], True
            else:
                pull_texts, is_whole = self._read_reviews(pull)
            texts += pull_texts
            if not is_whole:
                refused.append(pull["number"])
            elif pull["state"] != "open":
                cache[key] = pull_texts
        if cache:
            self._folder.update(_CACHE, json.dumps(cache).encode())
        if refused:
            self._notes.append(f"files attached to reviews that Gitea does not list: {numbered(refused)}")
        return texts

    def _read_cache(self) -> dict[str, list[_Text]]:
        with suppress(ValueError, TypeError, AttributeError):  # somebody has edited it
            cache = json.loads(self._folder.read(_CACHE) or b"{}")
            return {key: [_Text(*fields) for fields in texts] for key, texts in cache.items()}
        return {}

    def _read_reviews(self, pull: Json) -> tuple[list[_Text], bool]:
        """Returns the texts of a pull request's reviews, and whether Gitea has listed the files of all."""
        texts = []
        is_whole = True
        for comment in self._review_comments(pull["number"]):
            try:
                assets = self._source.get(f"/issues/comments/{comment['id']:d}/assets")
            except Refused:  # attachments are switched off, or the comment was just deleted
                assets = []
                is_whole = False
            texts.append(_comment(pull, comment, assets))
        return [text for text in texts if text.assets or text.links], is_whole

    def _review_comments(self, number: int) -> Iterator[Json]:
        """Yields each review as the comment in which Gitea keeps its text, and then its comments on lines."""
        path = f"/pulls/{number}/reviews"
        for review in submitted([review for review, _ in self._source.listing(path)]):
            if matched := _COMMENT_OF_REVIEW.search(review.get("html_url") or ""):
                yield {**review, "id": int(matched[1]), "created_at": review["submitted_at"]}
            if review["comments_count"]:
                yield from self._source.get(f"{path}/{review['id']}/comments") or ()

    # --- files ---

    def _save_listed(self, texts: Sequence[_Text]) -> None:
        """Saves the attachments that Gitea lists, and links each one into the folder of its text."""
        wanted = [(text, name, asset) for text in texts for name, asset in _names(text).items()]
        self._comparison.count("attachments", 0, len(wanted))
        for done, (text, name, asset) in enumerate(wanted):
            self._progress.say("saving attachments", done, len(wanted), f"{done}/{len(wanted)}")
            try:
                saved = self._save_file(asset["uuid"], asset["name"], asset["size"])
            except NotSupplied as error:
                self._comparison.missing.append(
                    f"{name} of {text.place}, /attachments/{asset['uuid']}: {error.message}"
                )
            else:
                self._folder.link(saved, (*text.folder, name))
                self._comparison.count("attachments", 1, 0)

    def _save_linked(self, texts: Sequence[_Text]) -> None:
        """Saves the files that a text links to and none lists, such as an image of another repository.

        One that is not supplied does not fail the import, since such a link may have been dead for years.
        """
        listed = {asset["uuid"] for text in texts for asset in text.assets}
        places = {uuid: text.place for text in texts for uuid in text.links if uuid not in listed}
        lost = []
        for done, (uuid, place) in enumerate(places.items()):
            self._progress.say("saving the files that texts link to", done, len(places))
            try:
                self._save_file(uuid)
            except NotSupplied as error:
                lost.append(f"/attachments/{uuid} in {place} ({error.message})")
        if lost:
            self._notes.append(f"linked files that Gitea does not supply ({len(lost)}): {some(lost)}")

    def _save_file(self, uuid: str, name: str = "", size: int = 0) -> Parts:
        """Downloads a file unless it is saved already, and returns its path. Raises NotSupplied or Failure.

        A `size` of 0 is not checked: Gitea also lists it for files whose size it has never recorded.
        """
        folder = "attachments", uuid
        for present, present_size in self._folder.sizes(folder).items():
            is_ours = present == file_name(present)  # and not the hidden file of a file manager
            if is_ours and size in (0, present_size):
                self._counts["unchanged attachments"] += 1
                return *folder, present

        def receive(headers: HTTPMessage, blocks: Iterable[bytes]) -> None:
            nonlocal name
            name = name or _offered_name(headers)
            self._folder.write((*folder, name), _of_size(blocks, size) if size else blocks)

        self._source.download(uuid, receive)
        self._counts["new attachments"] += 1
        return *folder, name


def _text(place: str, folder: Parts, answer: Json, assets: Sequence[Json] | None) -> _Text:
    return _Text(place, folder, assets or (), _LINK.findall(answer.get("body") or ""))


def _folder_in(issue: Json, name: str) -> Parts:
    return "pulls" if issue.get("pull_request") else "issues", str(issue["number"]), name


def _comment(issue: Json, comment: Json, assets: Sequence[Json] | None) -> _Text:
    date = comment["created_at"].partition("T")[0]
    name = f"{date}-{_login(comment.get('user'))}-{comment['id']}"
    return _text(f"#{issue['number']}", _folder_in(issue, name), comment, assets)


def _login(user: Json | None) -> str:
    return (user or {}).get("login") or "Ghost"  # Gitea's name for a deleted account


def _names(text: _Text) -> dict[str, Json]:
    """Returns the attachments of a text by their names in its folder."""
    is_release = text.folder[0] == "releases"
    return _by_unique_name(text.assets, "name", reserved=_NOTES if is_release else "")


def _by_unique_name(answers: Iterable[Json], field: str, reserved: str = "") -> dict[str, Json]:
    """Names each answer by a field. If several have one name, the later ones get 2-NAME, 3-NAME and so on."""
    named: dict[str, Json] = {}
    for answer in sorted(answers, key=lambda entry: entry["id"]):
        name = file_name(answer[field])
        number = 1
        while name in named or name == reserved:
            number += 1
            name = file_name(f"{number}-{answer[field]}")
        named[name] = answer
    return named


def _release_notes(release: Json, files: Mapping[str, Json], external: Sequence[Json]) -> bytes:
    """Returns a release as Markdown. Its front matter is YAML, with each value written as JSON."""
    fields = {
        "title": release["name"],
        "tag": release["tag_name"],
        "target": release["target_commitish"],
        "draft": release["draft"],
        "prerelease": release["prerelease"],
        "author": _login(release.get("author")),
        "date": release["published_at"],
        "files": {name: f"/attachments/{asset['uuid']}" for name, asset in files.items()},
        "external": {
            name: asset["browser_download_url"] for name, asset in _by_unique_name(external, "name").items()
        },
    }
    lines = [f"{name}: {json.dumps(value, ensure_ascii=False)}" for name, value in fields.items()]
    return "\n".join(["---", *lines, "---", "", release["body"], ""]).encode(errors="replace")


def _offered_name(headers: HTTPMessage) -> str:
    """Returns the name in Content-Disposition, where Gitea and object stores write UTF-8."""
    name = headers.get_filename() or "file"
    with suppress(UnicodeError):
        return name.encode("latin-1").decode()  # http.client has decoded the header as Latin-1
    return name


def _of_size(blocks: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Yields the blocks of a file. Raises NotSupplied as soon as they cannot add up to `size`."""
    received = 0
    for block in blocks:
        received += len(block)
        if received > size:
            raise NotSupplied(f"the download is larger than the {size} bytes that Gitea lists")
        yield block
    if received < size:
        raise NotSupplied(f"received only {received} of the {size} bytes that Gitea lists")
