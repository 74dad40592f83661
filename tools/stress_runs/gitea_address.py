"""The last part of `tools/stress gitea-import`: aspenfs takes over a real Gitea's address.

A release has a submodule with a file in Git LFS, and needs two Go modules, all by Gitea's URLs. It is built
from Gitea, and again after an import, when aspenfs has Gitea's name, port and certificate.

Go allows no port in an import path. So the clients use a proxy, which leads `HOST` to that port of loopback
and refuses every other name.
"""

import http.client
import os
import select
import shutil
import socket
import ssl
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.forge.gits import PLAIN, git, make
from tests.support.forge.gits import run as run_program
from tests.support.mount.mounting import BIN
from tests.support.web.certificates import private_ca
from tools.harness.conda import installed
from tools.harness.dispatch import CLEANUP
from tools.harness.fixtures import new_mount, scratch
from tools.stress_runs.gitea_server import Gitea

HOST = "far.invalid"  # the name in the certificate of `private_ca`
LOGO = "a logo in Git LFS"
PRIVATE, PUBLIC = "ann/private", "ann/public"
_TLS_SETTINGS = """\
[server]
PROTOCOL = https
ROOT_URL = https://{host}/
CERT_FILE = {folder}/host.crt
KEY_FILE = {folder}/host.key
"""
_PROGRAM = f"""\
package main

import (
    _ "embed"
    "fmt"

    "{HOST}/{PRIVATE}"
    "{HOST}/{PUBLIC}/v2/words"
)

//go:embed assets/logo.bin
var logo string

func main() {{ fmt.Println(private.Text, words.Text, logo) }}
"""


class _TlsGitea(Gitea):
    def __init__(self, ca):
        self._context = ssl.create_default_context(cafile=ca)
        self._context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        super().__init__(_TLS_SETTINGS.format(host=HOST, folder=ca.parent))

    def connect(self):
        return http.client.HTTPSConnection("127.0.0.1", self.port, timeout=120, context=self._context)


class _Tunnel(BaseHTTPRequestHandler):
    def do_CONNECT(self):
        if self.path != f"{HOST}:443":
            self.send_error(403)
            return
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.target_port)) as target:
            self.send_response(200)
            self.end_headers()
            opposite = {target: self.connection, self.connection: target}
            while True:
                sender = select.select(list(opposite), [], [])[0][0]
                if not (data := sender.recv(65536)):
                    break
                opposite[sender].sendall(data)

    def log_message(self, *_):
        pass


def _start_proxy(target_port):
    """Returns the proxy's URL."""
    proxy = CLEANUP.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), _Tunnel))
    proxy.target_port = target_port
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    CLEANUP.callback(proxy.shutdown)
    return f"http://127.0.0.1:{proxy.server_port}"


class _Developer:
    """A new home without caches, which has `token` in its .netrc."""

    def __init__(self, proxy_url, ca, token, build_cache):
        self.home = scratch()
        self._go = shutil.which("go") or str(installed("go", "1.25", package="go-nocgo"))
        (self.home / ".netrc").write_text(f"machine {HOST} login ann password {token}\n")
        self._environment = {
            **PLAIN,
            "HOME": str(self.home),
            "GIT_CONFIG_GLOBAL": str(self.home / ".gitconfig"),
            "https_proxy": proxy_url,
            "http_proxy": proxy_url,
            "ASPEN_PROXY": proxy_url,
            "GIT_SSL_CAINFO": str(ca),
            "SSL_CERT_FILE": str(ca),
            "CGO_ENABLED": "0",
            "GOCACHE": str(build_cache),  # it has compiled packages, but no module's source
            "GOFLAGS": "-mod=mod -modcacherw",
            "GOPROXY": "direct",
            "GOPRIVATE": HOST,
            "GONOSUMDB": HOST,
            "GOTOOLCHAIN": "local",
        }
        self.go(self.home, "telemetry", "off")
        self.run(self.home, "git", "lfs", "install")

    def attempt(self, directory, *command, **environment):
        return run_program(directory, *command, timeout_s=600, **self._environment | environment)

    def run(self, directory, *command, **environment):
        done = self.attempt(directory, *command, **environment)
        assert done.returncode == 0, (command, done.stdout.decode())
        return done.stdout.decode()

    def go(self, directory, *arguments):
        return self.run(directory, self._go, *arguments)

    def write(self, name, files):
        """Returns a new repository with these files, not yet committed."""
        work = make(self.home / name.replace("/", "-"), 0)
        for path, text in files.items():
            (work / path).parent.mkdir(exist_ok=True)
            (work / path).write_text(text)
        return work

    def publish(self, work, name, tag):
        self.run(work, "git", "add", ".")
        self.run(work, "git", "commit", "-m", f"Release {tag}")
        git(work, "tag", "-am", tag, tag)
        self.run(work, "git", "push", f"https://{HOST}/{name}.git", "main", tag)

    def build_old_release(self):
        """Returns what the program of the tag v1.0.0 prints. Go checks the modules against its go.sum."""
        clone = ("clone", "--branch", "v1.0.0", "--recurse-submodules", f"https://{HOST}/ann/app.git")
        self.run(self.home, "git", *clone)
        work = self.home / "app"
        self.go(work, "build", "-o", "../program", ".")
        assert not git(work, "status", "--porcelain", "--ignore-submodules")
        return self.run(self.home, "./program")


def _fill(gitea, developer):
    """Returns the names of the repositories."""
    names = [PRIVATE, PUBLIC, "ann/assets", "ann/app"]
    for name in names:
        gitea.api("POST", "/user/repos", name=name.removeprefix("ann/"), private=name != PUBLIC)
    private = {"go.mod": f"module {HOST}/{PRIVATE}\n", "text.go": 'package private\nconst Text = "one"\n'}
    developer.publish(developer.write(PRIVATE, private), PRIVATE, "v1.0.0")
    public = {"go.mod": f"module {HOST}/{PUBLIC}/v2\n", "words/a.go": 'package words\nconst Text = "two"\n'}
    developer.publish(developer.write(PUBLIC, public), PUBLIC, "v2.0.0")
    assets = {".gitattributes": "*.bin filter=lfs -text\n", "logo.bin": LOGO}
    developer.publish(developer.write("ann/assets", assets), "ann/assets", "v1")

    work = developer.write("ann/app", {"go.mod": f"module {HOST}/ann/app\ngo 1.21\n", "main.go": _PROGRAM})
    developer.run(work, "git", "submodule", "add", f"https://{HOST}/ann/assets", "assets")  # without .git
    developer.go(work, "mod", "tidy")
    developer.publish(work, "ann/app", "v1.0.0")
    (work / "main.go").write_text("later work, which does not build")
    developer.publish(work, "ann/app", "v1.1.0")
    gitea.settle()
    return names


def check():
    certificates, build_cache = scratch(), scratch()
    ca = private_ca(certificates)
    for path in (certificates, certificates / "host.key"):
        os.chmod(path, 0o755)  # Gitea runs as nobody
    gitea, mount = _TlsGitea(ca), new_mount().start()
    proxy_url = _start_proxy(gitea.port)

    def developer(token):
        return _Developer(proxy_url, ca, token, build_cache)

    token = gitea.tokens["ann"]
    author = developer(token)
    names = _fill(gitea, author)
    printed = developer(token).build_old_release()
    assert printed == f"one two {LOGO}\n", printed
    for name in names:
        command = ("forge", "import", f"https://{HOST}/{name}", name, "--gitea", "--reader", "bob")
        author.run(author.home, str(BIN / "aspen"), *command, GITEA_TOKEN=token, **mount.environment)

    gitea.process.terminate()
    gitea.process.wait()
    list_refs = ("git", "ls-remote", f"https://{HOST}/ann/app.git")
    assert author.attempt(author.home, *list_refs).returncode, "Gitea's address still answers"
    mount.aspen("secrets", "init")
    tls = f"http_cert={certificates}/host.crt,http_key={certificates}/host.key"
    mount.restart("-o", f"http=127.0.0.1:{gitea.port},{tls}")
    assert author.attempt(author.home, *list_refs).returncode, "Gitea's token still works"
    new_token = mount.aspen("forge", "token", "bob").decode().strip()
    assert developer(new_token).build_old_release() == printed
    mount.assert_healthy()
    mount.stop()
    print(f"the old release builds at Gitea's address: {printed}", end="")
