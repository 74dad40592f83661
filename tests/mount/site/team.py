"""One mount with web pages, its administrator, and people with the rights that a test gives them."""

import itertools
import json
import os
import subprocess
from unittest.mock import patch

from aspenfs.client.connection import ControlClient
from tests.support.mount.mounting import BIN
from tests.support.mount.visitors import Visitor

MARKUP = "\"'><i id=leak onclick=x>&amp;"
PASSWORD = "a long password"


def customized(mount, folder):
    """Gives a daemon that starts in this block a folder's `sitecustomize`. Other commands stay forked."""
    path = mount.environment["PYTHONPATH"]
    return patch.dict(mount.environment, PYTHONPATH=f"{path}:{folder}" if folder else path)


class Person(Visitor):
    """A signed-in visitor, who can also use the API with the same token."""

    def __init__(self, url, name, token):
        super().__init__(url)
        self.name, self.token = name, token
        self.post("/sign-in", {"token": token}, allow_redirects=False)

    def post(self, address, form, **options):
        return self.request("POST", address, data=form, headers={"origin": self.url}, **options)

    def api(self, method, address, body=None):
        return self.request(method, address, json=body, headers={"x-vault-token": self.token}).response


class Team:
    def __init__(self, mount, url):
        self.mount, self.url, self._numbers = mount, url, itertools.count()
        mount.aspen("secrets", "init")
        self.write("auth/token/roles/people", allowed_entity_aliases="*")
        self.admin = self.person({"*": "create read update patch delete list sudo"}, "admin")

    def call(self, method, **params):
        with ControlClient(str(self.mount.state / "ctl.sock"), timeout_s=60) as client:
            return client.call(method, **params).result

    def sh(self, script):
        """Runs commands as root on the member, and returns their output."""
        variables = os.environ | self.mount.environment | {"PATH": f"{BIN}:{os.environ['PATH']}"}
        variables["ASPEN_STATE_DIR"] = str(self.mount.state)
        return subprocess.check_output(["sh", "-ec", script], env=variables, text=True)

    def write(self, path, /, **data):
        return self.call("secrets.request", operation="update", path=path, data=data)

    def read(self, path, /, **data):
        return self.call("secrets.request", operation="read", path=path, data=data)["data"]

    def log_in(self, name):
        """Gives an existing user a password, and signs them in with it."""
        self.write(f"auth/userpass/users/{name}", password=PASSWORD)
        token = self.write(f"auth/userpass/login/{name}", password=PASSWORD)["auth"]["client_token"]
        return Person(self.url, name, token)

    def account(self, name):
        """Adds a user who has the rights of their identity and groups, and signs them in."""
        self.mount.aspen("account", "add", name)
        return self.log_in(name)

    def person(self, rights, name=""):
        """The token has only `rights`, which has the capabilities by path, separated by spaces."""
        name = name or f"person{next(self._numbers)}"
        rules = {path: {"capabilities": some.split()} for path, some in rights.items()}
        self.write(f"sys/policy/of-{name}", policy=json.dumps({"path": rules}))
        self.write("identity/entity", name=name)
        self.write(
            "identity/entity-alias",
            name=name,
            canonical_id=self.read(f"identity/entity/name/{name}")["id"],
            mount_accessor=self.read("sys/auth")["token/"]["accessor"],
        )
        auth = self.write("auth/token/create/people", policies=[f"of-{name}"], entity_alias=name)["auth"]
        return Person(self.url, name, auth["client_token"])
