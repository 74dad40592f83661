"""The client of Gitea's API: paging, rate limits, and where the token comes from and goes to."""

import click
import pytest

from aspenfs.console.output import Failure
from aspenfs.features.forge.cli.gitea_import.source import Source
from aspenfs.outgoing.command_client import Answer
from tests.support.forge.gitea_answers import TOKEN, FakeGitea
from tests.support.forge.gits import PLAIN
from tests.support.secrets.issuer import Issuer
from tests.support.web.certificates import private_ca


@pytest.fixture
def gitea(tmp_path, monkeypatch):
    for name, value in {**PLAIN, "GITEA_TOKEN": TOKEN}.items():
        monkeypatch.setenv(name, value)
    with FakeGitea(tmp_path) as server:
        yield server


def test_a_list_is_read_past_empty_pages_and_repeated_entries(gitea):
    gitea.answers["/list"] = [{"id": 1}, {"id": 2}, None, None, {"id": 2}, {"id": 3}, {"id": 4}]
    assert [one["id"] for one, _ in Source(gitea.url, None, print).listing("/list")] == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("events", "line_comment_count", "request_count"),
    [
        ([], 0, 1),
        ([1, 2, 3], 0, 3),
        ([1, None, None, None, 2], 3, 4),
        ([None, None, None, None, 1, 2, None, None, 3], 6, 6),
        ([None, 1, None, None, 2], 2, 4),  # the first is hidden for another reason, as a private reference is
    ],
)
def test_a_timeline_is_read_past_as_many_empty_pages_as_its_comments_on_lines_fill(
    gitea, events, line_comment_count, request_count
):
    gitea.answers["/issues/1/timeline"] = [number and {"id": number} for number in events]
    timeline = Source(gitea.url, None, print).timeline(1, line_comment_count)
    assert [event["id"] for event in timeline] == [number for number in events if number]
    assert gitea.asked.count("/issues/1/timeline") == request_count


def test_an_import_waits_as_long_as_retry_after_says(gitea, monkeypatch):
    slept, said = [], []
    monkeypatch.setattr("time.sleep", slept.append)
    past, source = "Wed, 21 Oct 2015 07:28:00 GMT", Source(gitea.url, None, said.append)
    gitea.faults[""] = [(429, {"Retry-After": 77}), (503, {"Retry-After": past}), (502, {}), (429, {})]
    assert source.get()["id"] == 7
    assert slept == [77, 0, 4, 8]
    assert said[0] == "waiting 77 s for the source: the server's rate limit was reached"
    for faults in ([(429, {"Retry-After": 86_400})], [(502, {})] * 4):
        gitea.faults[""] = faults
        with pytest.raises(Failure, match=r"rate limit|502"):
            source.get()


def test_the_token_follows_no_redirect_and_is_never_printed(gitea, tmp_path):
    with FakeGitea(tmp_path) as other:
        gitea.faults[""] = [(301, {"Location": other.url})]
        with pytest.raises(Failure, match="redirects to another address"):
            Source(gitea.url, None, print).get()
        assert other.asked == []
    (tmp_path / "token").write_text("mistyped\n")
    with pytest.raises(Failure, match=r"does not exist \[sha: …\]"):
        Source(gitea.url, str(tmp_path / "token"), print).get()
    with pytest.raises(click.UsageError, match="not in the address"):
        Source(gitea.url.replace("//", f"//ann:{TOKEN}@"), None, print)


def test_a_download_is_redirected_only_to_a_store_whose_ca_is_trusted(gitea, tmp_path, monkeypatch):
    def download():
        gitea.faults[f"/attachments/{uuid}"] = [(303, {"Location": f"{origin}/keys"})]
        Source(gitea.url, None, print).download(uuid, lambda _, blocks: received.extend(blocks))

    uuid = gitea.attach("a", b"")["uuid"]
    received = []
    ca = private_ca(tmp_path)
    with Issuer(certificate=tmp_path / "host") as store:
        origin = store.url.replace("localhost", "127.0.0.1")
        with pytest.raises(Failure, match=f"{origin}: .*CERTIFICATE_VERIFY_FAILED"):
            download()
        monkeypatch.setenv("GIT_SSL_CAINFO", str(ca))
        download()
        # The system's CAs count too, when git's setting names only Gitea's.
        (tmp_path / "other").mkdir()
        monkeypatch.setenv("GIT_SSL_CAINFO", str(private_ca(tmp_path / "other")))
        monkeypatch.setenv("SSL_CERT_FILE", str(ca))
        download()
    assert [b'"keys"' in one for one in received] == [True, True]


@pytest.mark.parametrize("page", ["issues", "pulls/3", "src/branch/main"])
def test_the_address_of_a_page_within_the_repository_gets_a_hint(gitea, monkeypatch, page):
    source = Source(f"{gitea.url}/{page}", None, print)
    monkeypatch.setattr(source, "_request", lambda _: Answer(404, "Not Found", {}, b"Not found."))
    with pytest.raises(Failure) as raised:
        source.get()
    assert "ends with OWNER/NAME" in raised.value.advice


def test_gits_credentials_are_used_only_for_their_host(gitea, tmp_path, monkeypatch):
    monkeypatch.delenv("GITEA_TOKEN")
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "config"))
    (tmp_path / "config").write_text(f"[credential]\nhelper = store --file {tmp_path}/stored\n")
    (tmp_path / "stored").write_text(f"https://ann:{TOKEN}@example.org\n")
    with pytest.raises(Failure, match="404"):
        Source(gitea.url, None, print).get()
    (tmp_path / "stored").write_text(f"http://ann:{TOKEN}@127.0.0.1:{gitea.server_port}\n")
    assert Source(gitea.url, None, print).get()["id"] == 7
