"""The node into which tests import policies and logins, and the outcomes of an import."""

import json
import threading
from functools import partial
from typing import Any
from unittest.mock import Mock

import trio

from aspenfs import errors
from aspenfs.features.secrets.cli.vault_import.command import ImportRun
from aspenfs.features.secrets.cli.vault_import.importer import Importer, LocalSecrets
from aspenfs.features.secrets.cli.vault_import.source import SourceVault
from tests.support.secrets.cores import Secrets


def rule(path: str, capabilities: str = "read", more: str = "") -> str:
    return f'path "{path}" {{\n capabilities = {json.dumps(capabilities.split())}\n {more}\n}}\n'


class Node(LocalSecrets):
    def __init__(self) -> None:
        self.secrets, self._lock = Secrets(), threading.Lock()
        trio.run(self.secrets.init)

    def __call__(self, operation: str, path: str, data: Any = None) -> Any:
        with self._lock:
            return trio.run(self.secrets, operation, path, data).data or {}

    def write_policy(self, name: str, text: str) -> None:
        self("update", f"sys/policies/acl/{name}", {"policy": text})

    def take(
        self, there: SourceVault, *, overwrites: bool = False, dry_run: bool = False, **renames: str
    ) -> ImportRun:
        run = ImportRun(
            there, self, Importer(there, self, overwrites=overwrites, dry_run=dry_run), Mock(), renames
        )
        run.run([])
        return run

    def token(self, *policies: str) -> str:
        made = trio.run(
            partial(
                self.secrets,
                "update",
                "auth/token/create",
                {"policies": list(policies)},
                token=self.secrets.root_token,
            )
        )
        return str((made.auth or {})["client_token"])

    def reads(self, token: str, path: str) -> bool:
        try:
            trio.run(partial(self.secrets, "read", path, token=token))
        except errors.AccessDenied, errors.NotFound:
            return False
        return True


def outcomes(run: ImportRun) -> dict[str, str]:
    return {note["path"]: note["outcome"] for note in run.notes}
