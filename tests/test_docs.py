"""The documentation: lines of one width, and links, names and decisions that exist."""

import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
WIDTH = 120
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]
CODE = re.compile(r"^( *)(```|~~~).*?^\1\2$", re.DOTALL | re.MULTILINE)


def prose(page: Path) -> str:
    """The page with its code blocks empty: all lines keep their numbers."""
    return CODE.sub(lambda block: "\n" * block[0].count("\n"), page.read_text(encoding="utf-8"))


def anchors(page: Path) -> set[str]:
    """What GitHub makes of the headings: lower case, no punctuation, `-` for spaces, a number if repeated."""
    found: list[str] = []
    for heading in re.findall(r"^#+ +(.+)$", prose(page), re.MULTILINE):
        text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        found.append(re.sub(r"[^\w\- ]", "", text).replace(" ", "-"))
    return {f"{name}-{n}" if (n := found[:i].count(name)) else name for i, name in enumerate(found)}


def links(page: Path) -> Iterator[str]:
    text = re.sub(r"(`+).*?\1", "", prose(page))
    yield from (link for link in re.findall(r"\]\(<?([^)>\s]+)", text) if not re.match(r"[a-z]+:", link))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_prose_is_wrapped(page: Path) -> None:
    """Only tables, code, and a link that nothing can break may be wider."""
    lines = enumerate(prose(page).splitlines(), 1)
    wide = [number for number, line in lines if len(line) > WIDTH and not re.match(r"\||[ >*-]*\S+$", line)]
    assert not wide, (
        f"lines of more than {WIDTH} characters; mdformat-gfm breaks them: mdformat --wrap {WIDTH}"
    )


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for link in links(page):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_the_generated_reference_is_current_in_any_environment(tmp_path: Path) -> None:
    command = [sys.executable, ROOT / "tools/reference", "--check"]
    environment = {"COLUMNS": "40", "HOME": str(tmp_path), "USER": "nobody", "LC_ALL": "C"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_the_chart_shows_the_published_figures() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "tools/chart.py", "--check"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def test_decisions_that_the_code_cites_exist() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "aspenfs").rglob("*.py"))
    decisions = re.findall(r"^## (\d+)\. ", prose(ROOT / "docs/dev/decisions.md"), re.MULTILINE)
    assert set() < set(re.findall(r"\bADR\s+0*(\d+)", code)) <= set(decisions)


def test_pages_and_headings_that_the_code_names_exist() -> None:
    """The data in tests/ is left out, since it records earlier releases and other projects."""
    places = ("aspenfs/**/*", "tools/**/*", "tests/**/*.py", "tests/mutants/*", "*.toml")
    sources = [path for place in places for path in ROOT.glob(place) if "__pycache__" not in path.parts]
    named = re.compile(r"docs/(?<![\w/]docs/)([\w/-]+\.md)(?:#([\w-]+))?")
    found = [
        (str(source.relative_to(ROOT)), ROOT / "docs" / page, anchor)
        for source in filter(Path.is_file, sources)
        for page, anchor in named.findall(source.read_text(encoding="utf-8", errors="replace"))
    ]
    assert found
    assert not [(source, page) for source, page, _ in found if not page.is_file()]
    assert not [(source, anchor) for source, page, anchor in found if anchor and anchor not in anchors(page)]


# Folders of the mount, of git and of a state directory, and names that other projects define.
FOREIGN = {
    *("blobs/", "forge/app/", "objects/pack/", "refs/patches/", "sys/"),
    *("ConfState", "Exception", "ForgetLeader", "HttpOnly", "ListBucketResult"),
    *("NamedTuple", "Origin", "Path", "Protocol", "RssAnon", "Secure", "Task", "VmRSS"),
}


def test_paths_and_classes_in_the_pages_for_developers_exist() -> None:
    """A path may lack its beginning. The member in `Class.member` must occur in the file of that class."""
    places = ("aspenfs", "docs", "requirements", "tests", "tools")
    files = [path for place in places for path in (ROOT / place).rglob("*")]
    paths = "".join(f"/{path.relative_to(ROOT)}/\n" for path in files if "__pycache__" not in path.parts)
    classes = defaultdict(str)
    for source in map(Path.read_text, (ROOT / "aspenfs").rglob("*.py")):
        for name in re.findall(r"^class (\w+)", source, re.MULTILINE):
            classes[name] += source

    def exists(name: str) -> bool:
        if re.fullmatch(r".*\.py|(aspenfs|tests|tools)/.*|[a-z_]{2,}(/\w+)*/", name):
            return name in FOREIGN or "NAME" in name or f"/{name.rstrip('/')}/" in paths
        if found := re.fullmatch(r"([A-Z]+[a-z]\w*)(?:\.(\w+))?(\(.*)?", name):
            return found[1] in FOREIGN or bool(re.search(rf"\b{found[2] or found[1]}\b", classes[found[1]]))
        return True

    missing = []
    for page in [ROOT / "CONTRIBUTING.md", *(ROOT / "docs/dev").rglob("*.md")]:
        names = re.findall(r"`([^`\s]+)[^`]*`", prose(page))
        if page.name == "adding-a-tree.md":  # its example is not part of the source
            names = [name for name in names if "note" not in name.lower()]
        missing += [(page.name, name) for name in names if not exists(name)]
    assert not missing


def test_no_example_overwrites_a_key_when_it_is_repeated() -> None:
    for page in PAGES:
        for line in page.read_text().replace("\\\n>", "").splitlines():
            assert not re.search(r"aspen secrets (init|rekey)[^`|]* > ", line), f"{page}: use --output"
            if re.search(r"opener add \w+ /", line):
                assert "--if-missing" in line, f"{page}: this replaces a key that was moved away"
            for key in re.findall(r"-keyout (\S+)", line):
                assert f"test -e {key} ||" in line, f"{page}: openssl overwrites {key}"


def test_no_file_of_the_examples_holds_two_kinds_of_keys() -> None:
    makers = "init --output|rekey --output|replace-root|keygen|opener add|-keyout"
    maker_of_file = {}
    for page in PAGES:
        for maker, file in re.findall(rf"({makers})(?: \w+)? (/[\w./-]+)", page.read_text()):
            assert maker_of_file.setdefault(file, maker) == maker, f"{page}: {file}"
