"""A server on loopback that answers as Gitea 1.25 does, for one private repository, ann/app.

`tools/stress gitea-import` uses a real Gitea.
"""

import base64
import json
import os
import subprocess
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl
from uuid import UUID

from tests.support.forge.gits import PLAIN

TOKEN = "0123456789abcdef" * 2
PAGE = 2
CREATED_NS = 1_577_836_800 * 10**9
_API = "/api/v1/repos/ann/app"


def at(minute):
    """A time after `CREATED_NS`, in the server's zone."""
    return f"2020-01-01T01:{minute:02}:00+01:00"


def written(number, login, body, minute=0, /, **more):
    times = dict.fromkeys(("created_at", "updated_at", "submitted_at"), at(minute))
    return {"id": number, "user": {"login": login}, "original_author": "", "body": body, **times, **more}


def release(number, tag, *assets, **more):
    fields = {"tag_name": tag, "name": f"Release {tag}", "target_commitish": "main", "published_at": at(0)}
    flags = {"draft": False, "prerelease": False}
    return {"id": number, "author": {"login": "ann"}, "body": "", "assets": assets, **fields, **flags, **more}


def issue(number, title, **more):
    return written(number, "ann", "", number=number, title=title, state="open", labels=[]) | more


class FakeGitea(ThreadingHTTPServer):
    """`answers` are by path below the repository; None in a list is an entry that is hidden after paging.

    `faults` has for a path the (status, headers) of its next answers. `root` holds ann/app.git.
    `files` has for a whole path the (headers, body) of a download, or a function that returns them; the body
    is bytes or yields blocks. `tokens` has the token or "" of each request in `asked`.
    """

    def __init__(self, root):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.root, self.url = root, f"http://127.0.0.1:{self.server_port}/ann/app"
        about = {"id": 7, "created_at": at(0), "private": True, "owner": {}, "description": "An\napp"}
        self.answers = {"": about | {"has_issues": True, "has_pull_requests": True}}
        self.faults, self.asked, self.needs_sign_in = {}, [], True
        self.files, self.tokens = {}, []
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def attach(self, name, content, **more):
        """Returns a new attachment as the API lists it. Its address is wrong, as with another ROOT_URL."""
        number = len(self.files) + 1
        uuid = str(UUID(int=number))
        self.files[f"/attachments/{uuid}"] = {"Content-Length": len(content)}, content
        address = f"http://127.0.0.1:{self.server_port}/root-url/attachments/{uuid}"
        listed = {"id": number, "name": name, "size": len(content), "uuid": uuid}
        return listed | {"browser_download_url": address} | more

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        path, _, query = self.path.partition("?")
        key, server = path.removeprefix(_API), self.server
        server.asked.append(key)
        secret = base64.b64decode(self.headers.get("Authorization", "")[6:]).decode().partition(":")[2]
        server.tokens.append(secret)
        if server.faults.get(key):
            self._send({"message": "not now"}, *server.faults[key].pop(0))
        elif secret and secret != TOKEN:
            self._send({"message": f"access token does not exist [sha: {secret}]"}, 401)
        elif path in server.files and (secret or not server.needs_sign_in):
            self._download(server.files[path])
        elif path == "/api/v1/settings/api":
            self._send({"max_response_items": PAGE})
        elif secret and path.startswith("/ann/app.git/"):
            self._git(path, query)
        elif (server.needs_sign_in and not secret) or key not in server.answers:
            self._send({"message": "not found"}, 404)
        elif isinstance(found := server.answers[key], list) and ("page" in query or "timeline" in key):
            # Releases after 1.25 answer a timeline without `page` with its first one.
            start = (int(dict(parse_qsl(query)).get("page", 1)) - 1) * PAGE
            self._send([*filter(None, found[start : start + PAGE])], 200, {"X-Total-Count": len(found)})
        else:
            self._send(found)

    do_POST = do_GET

    def _send(self, body, status=200, headers=()):
        self.send_response(status)
        for name, value in dict(headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def _download(self, file):
        headers, body = file() if callable(file) else file
        self.send_response(200)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        with suppress(ConnectionError):  # the client has given up
            self.wfile.writelines([body] if isinstance(body, bytes) else body)

    def _git(self, path, query):
        environment = {
            **PLAIN,
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": str(self.server.root),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("git-protocol", ""),
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("content-type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("content-encoding", ""),
        }
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.wfile.write(b"HTTP/1.0 200 OK\r\n")
        subprocess.run(
            ["git", "http-backend"], env=environment, input=body, stdout=self.connection, check=True
        )
