"""The suites of `tools/bench wide` for secrets, certificates and people."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from tools.benchmarks.wide_parts.lab import Lab, Row

_TOKENS_EACH: Final = 5


def put_secrets(lab: Lab, count: int) -> None:
    for number in range(count):
        lab.ask("POST", f"secret/data/app/all/s{number}", data={"value": f"password {number}"})


def many_secrets(lab: Lab, count: int) -> Iterator[Row]:
    put_secrets(lab, count)
    folder = "secrets/secret/app/all"
    yield Row("du", "du -s secrets/secret/app")
    yield Row("secrets ls", "aspen secrets ls secret/app/all/")
    yield Row("access who", "aspen access who secret/app/")
    yield lab.page("/secrets/secret/app/all/")
    yield Row("changes", "aspen changes")
    yield Row("audit search of one secret", "aspen audit search secret/app/all/s0")
    yield Row("audit search of all", "aspen audit search -n 0")
    yield Row("audit verify", "aspen audit verify")
    yield lab.page("/audit")
    yield Row("10 new secrets", f"for i in $(seq 10); do echo 1 > {folder}/new$i; done")
    yield Row("10 times sed -i", f"for i in $(seq 10); do sed -i s/p/q/ {folder}/s$i; done")
    yield Row("rm of 10", f"rm $(seq -f {folder}/s%g 21 30)")
    swaps = f"for i in $(seq 10); do echo 1 > {folder}/.s$i.swp; rm {folder}/.s$i.swp; done"
    yield Row("10 erased swap files", swaps)
    yield Row("secrets rm --all", "aspen secrets rm --all secret/app/all/s40")
    yield Row("mv of 10", f"for i in $(seq 41 50); do mv {folder}/s$i {folder}/moved$i; done")
    yield Row("secrets disable", partial(lab.ask, "DELETE", "sys/mounts/secret"))


def secret_folders(lab: Lab, count: int) -> Iterator[Row]:
    put_secrets(lab, count)
    yield Row("mv of the folder", "mv secrets/secret/app secrets/secret/new", is_needed=True)
    yield Row("rm -r", "rm -r secrets/secret/new", is_needed=True)
    yield Row("10 times ls of the emptied engine", "for i in $(seq 10); do ls -l secrets/secret; done")
    yield Row("secrets rollback of the folder", "aspen secrets rollback secret/new/")


def fields(lab: Lab, count: int) -> Iterator[Row]:
    lab.ask("POST", "secret/data/env", data={f"NAME_{number}": "v" * 30 for number in range(count)})
    yield Row("secrets get", "aspen secrets get secret/env")
    yield Row("ls -l", "ls -l secrets/secret/env.d")
    yield Row("cat of all", "cat secrets/secret/env.d/*")


def certificates(lab: Lab, count: int) -> Iterator[Row]:
    lab.ask("POST", "pki/root/generate/internal", common_name="root", key_type="ec", ttl="700h")
    lab.ask("POST", "pki/roles/web", allow_any_name=True, key_type="ec", ttl="1h")
    serial_numbers = []

    def issue() -> None:
        for _ in range(count):
            issued = lab.ask("POST", "pki/issue/web", common_name="web")
            serial_numbers.append(issued["data"]["serial_number"])

    def revoke() -> None:
        for serial_number in serial_numbers:
            lab.ask("POST", "pki/revoke", serial_number=serial_number)

    yield Row("issue", issue, is_needed=True)
    yield Row("revoke all", revoke)
    yield Row("status", "aspen status")


def people(lab: Lab, count: int) -> Iterator[Row]:
    def add_people() -> None:
        for number in range(count):
            policy = f'path "secret/data/team{number}/*" {{ capabilities = ["read"] }}'
            lab.ask("PUT", f"sys/policies/acl/p{number}", policy=policy)
            lab.ask("POST", "identity/entity", name=f"u{number}", policies=[f"p{number}"])
            for _ in range(_TOKENS_EACH):
                lab.ask("POST", "auth/token/create", policies=[f"p{number}"], ttl="24h")

    yield Row("a policy, an identity and five tokens each", add_people, is_needed=True)
    lab.sh("aspen secrets put secret/team1/db value=x")
    yield Row("identity list", "aspen identity list")
    yield Row("identity show", "aspen identity show u1")
    yield Row("access who", "aspen access who secret/team1/db")
    yield Row("secrets allow", "aspen secrets allow u2 secret/team1/db")
    yield Row("share a new folder", "aspen share files/team --with u1 --write", is_needed=True)
    yield Row("share list", "aspen share")
    yield Row("access who of a share", "aspen access who exports/team")
    yield Row("access show", "aspen access show u1")
    yield Row("list of accessors", partial(lab.ask, "LIST", "auth/token/accessors"))
    yield Row("status", "aspen status")
    yield lab.page("/people")
    yield lab.page("/secrets/secret/team1/db")
    yield lab.page("/")
    yield Row("identity revoke", "aspen identity revoke u1 --yes")
