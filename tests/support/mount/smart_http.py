"""A mount that serves git over HTTPS, for tests and benchmarks."""

import itertools
import re
import ssl
from collections.abc import Mapping
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from aspenfs.client.connection import ControlClient
from tests.support.forge.gits import run
from tests.support.mount.mounting import Mount
from tests.support.mount.networks import free_port
from tests.support.waiting import DEADLINE_S
from tests.support.web.self_signed import make

EVERYTHING = 'path "forge/*" { capabilities = ["read", "update"] }'


class Server:
    """`options` are those with which its mount has to start."""

    def __init__(self, mount: Mount) -> None:
        self.mount, self.port = mount, free_port()
        make(mount.base / "tls", "localhost")
        self.certificate = str(mount.base / "tls.crt")
        self.options = (
            f"http=127.0.0.1:{self.port},http_cert={self.certificate},http_key={mount.base}/tls.key"
        )
        self._numbers = itertools.count()

    def call(self, method: str, **params: Any) -> Any:
        with ControlClient(str(self.mount.state / "ctl.sock"), timeout_s=60) as client:
            return client.call(method, **params).result

    def write(self, path: str, **data: Any) -> Any:
        return self.call("secrets.request", operation="update", path=path, data=data)

    def init_secrets(self) -> str:
        """The key that unseals them."""
        self.unseal_key = str(self.write("sys/init", secret_shares=1, secret_threshold=1)["data"]["keys"][0])
        return self.unseal_key

    def token(self, name: str, policy: str = EVERYTHING, **more: Any) -> str:
        """Without a name: as root makes one for somebody else."""
        policy_name = f"p{next(self._numbers)}"
        self.write(f"sys/policies/acl/{policy_name}", policy=policy)
        self.write("auth/token/roles/any", allowed_entity_aliases=["*"])
        made = self.write(
            "auth/token/create/any", policies=[policy_name, "shared"], entity_alias=name, **more
        )
        return str(made["auth"]["client_token"])

    def create(self, **settings: Any) -> str:
        name = f"team/r{next(self._numbers)}"
        self.call("forge.create", name=name, **{"writers": ["ann"], **settings})
        return name

    def url(self, name: str, token: str = "") -> str:
        return f"https://{f'git:{token}@' if token else ''}localhost:{self.port}/forge/{name}.git"

    def git(self, directory: Path, *arguments: str, fails: bool = False) -> str:
        environment: dict[str, Any] = {**self.mount.environment, "GIT_SSL_CAINFO": self.certificate}
        done = run(directory, "git", *arguments, timeout_s=150, **environment)
        # Newer gits report a redirect for a URL with a password, though the server sends none.
        printed = re.sub("warning: redirecting to .*\n", "", done.stdout.decode(errors="replace")).strip()
        assert bool(done.returncode) == fails, (arguments, printed)
        return printed

    def connect(self) -> HTTPSConnection:
        context = ssl.create_default_context(cafile=self.certificate)
        return HTTPSConnection("localhost", self.port, context=context, timeout=DEADLINE_S)

    def ask(
        self, path: str, token: str = "", body: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, str]:
        """Status and body of a GET below /forge/, or with a body of a POST."""
        sent = {**({"Authorization": f"Bearer {token}"} if token else {}), **(headers or {})}
        with closing(self.connect()) as connection:
            connection.request("GET" if body is None else "POST", f"/forge/{path}", body, sent)
            answer = connection.getresponse()
            return answer.status, answer.read().decode(errors="replace")
