"""The same requests and commands for a real Vault and for aspenfs, both on loopback.

It compares the status and shape of several hundred answers, and our declared fields with Vault's OpenAPI
document. Then it runs the `vault` command, Vault Agent and Terraform against both. Any difference that the
table in docs/reference/vault.md does not list is a finding. It needs FUSE, and `micromamba` on the PATH.
"""

import argparse
from collections.abc import Iterator, Mapping

import trio

from tools.stress_runs.vault_comparison import (
    answers,
    commands,
    intended,
    jwt_logins,
    openapi,
    recorded,
    servers,
    terraform,
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--record", action="store_true", help="store Vault's answers for the tests that need no Vault"
    )


def run(arguments: argparse.Namespace) -> int:
    count = 0
    for finding in _findings(servers.find_vault(), record=arguments.record):
        print(f"FINDING {finding}", flush=True)
        count += 1
    print(f"findings: {count}")
    return 1 if count else 0


def _findings(program: str, *, record: bool) -> Iterator[str]:
    with servers.vault(program) as vault, servers.aspenfs() as ours:
        print(f"Vault {vault.ask('GET', 'sys/seal-status')['version']}", flush=True)
        shapes = {answer.request: answer.shape for answer in _ask_all(vault)}
        yield from intended.judge(shapes, _ask_all(ours))
        print(f"{len(shapes)} requests compared", flush=True)
    with servers.vault(program) as vault, servers.aspenfs() as ours:
        root = vault.open()
        fields = openapi.described(vault.ask("GET", "sys/internal/specs/openapi", root))
        yield from openapi.faults(fields)
        print(f"{sum(map(len, fields.values()))} fields of {len(fields)} routes compared", flush=True)
        if record:
            recorded.save(recorded.Recorded(shapes, fields))
        yield from (f"with Vault itself: {text}" for text in commands.failures(program, vault, root))
        yield from commands.failures(program, ours, ours.open())
        print(f"{len(commands.USES)} commands and {len(commands.LOGINS)} agents run", flush=True)
        yield from (f"with Vault itself: {text}" for text in jwt_logins.failures(program, vault, root))
    with servers.vault(program) as vault, servers.aspenfs() as ours:
        yield from (f"with Vault itself: {text}" for text in terraform.failures(vault, vault.open()))
        yield from terraform.failures(ours, ours.open())
        print(f"{terraform.RESOURCES} resources of Terraform applied, changed and destroyed", flush=True)
    with jwt_logins.balanced_cluster() as (balancer, root):
        yield from jwt_logins.failures(program, balancer, root)
        print("logins by JWT and OIDC run", flush=True)


def _ask_all(server: servers.Server) -> list[answers.Answer]:
    async def send(method: str, path: str, headers: Mapping[str, str], body: bytes) -> answers.Reply:
        return server.send(method, path, headers, body)

    return trio.run(answers.ask_all, send, trio.sleep)
