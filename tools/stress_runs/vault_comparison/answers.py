"""Sends the requests of requests.txt to one server, and reduces each answer to its status and shape.

    [wrap TTL] [@TOKEN] METHOD PATH [BODY] [-> NAME=FIELD ...] [== FIELD ...]

`@TOKEN` names a variable; the default is `@root`. `->` keeps fields of the answer as variables, which later
lines use as `$NAME`. `==` makes the values of fields part of the shape. Three kinds of line are not compared:
`quiet REQUEST`, `until STATUS REQUEST` for what Vault finishes in the background, and `sleep SECONDS`.
"""

import json
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from tests.support.secrets.issuer import GITHUB, SigningKey

REQUESTS: Final = Path(__file__).with_name("requests.txt")
TRIES: Final = 100  # of a line with `until`, a tenth of a second apart
_LINE: Final = re.compile(
    r"(?P<quiet>quiet )?(?:until (?P<until>\d+) )?(?P<request>(?:wrap (?P<wrap>\S+) )?(?:@(?P<token>\w+) )?"
    r"(?P<method>[A-Z]+) (?P<path>\S+)(?: (?P<body>[{\[].*?))?)(?: -> (?P<keep>.*?))?(?: == (?P<values>.*))?"
)
# Keys that are data: mounts, ids and serial numbers.
_CHOSEN_KEY: Final = re.compile(r".*/|[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f:]{30,}")
_UNKNOWN_FIELDS: Final = re.compile("unrecognized parameters|fields are unknown")  # Vault's words, and ours


class Reply(NamedTuple):
    status: int
    content_type: str
    body: bytes


Send = Callable[[str, str, Mapping[str, str], bytes], Awaitable[Reply]]  # method, path, headers, body
Shape = dict[str, str]  # "status", and the type or value of each field by its dotted name


class Answer(NamedTuple):
    """`request` is unique: a repeated one ends with its count. `route`: method and path."""

    request: str
    route: str
    shape: Shape
    text: str = ""


async def ask_all(send: Send, sleep: Callable[[float], Awaitable[None]]) -> list[Answer]:
    variables, answers, seen = _first_variables(), [], Counter[str]()
    for text in REQUESTS.read_text().splitlines():
        if not text or text.startswith("#"):
            continue
        if text.startswith("sleep "):
            await sleep(float(text.split()[1]))
            continue
        line = _LINE.fullmatch(text)
        assert line, f"not a request: {text}"
        reply = await _send(send, line, variables)
        for _ in range(TRIES if line["until"] else 0):
            if reply.status == int(line["until"]):
                break
            await sleep(0.1)
            reply = await _send(send, line, variables)
        if line["quiet"] or line["until"]:
            continue
        document = _document(reply)
        for name, field in (pair.split("=") for pair in (line["keep"] or "").split()):
            variables[name] = str(_field(document, field) or "missing")
        shape = shape_of(reply)
        if reply.status < 300:
            shape |= {field: json.dumps(_field(document, field)) for field in (line["values"] or "").split()}
        seen[line["request"]] += 1
        request = line["request"] + (f" ({count})" if (count := seen[line["request"]]) > 1 else "")
        route = f"{line['method']} {line['path']}"
        answers.append(Answer(request, route, shape, reply.body.decode(errors="replace").strip()))
    return answers


def _first_variables() -> dict[str, str]:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "a.example.com")])
    csr = x509.CertificateSigningRequestBuilder(name).sign(key, hashes.SHA256())
    signer, claims = SigningKey(), GITHUB | {"iss": "ci", "iat": 1_600_000_000, "exp": 4_000_000_000}
    return {
        "jwt_key": signer.pem(),
        "jwt": signer.sign(claims),
        "jwt_expired": signer.sign(claims | {"exp": 1_600_000_300}),
        "jwt_foreign": signer.sign(claims | {"iss": "other"}),
        "jwt_forged": SigningKey().sign(claims),
        "none": "",
        "wrong": "hvs.notatokenofthisserver00",
        "ssh_key": key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode(),
        "csr": csr.public_bytes(Encoding.PEM).decode(),
        "private_key": key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
        "public_key": key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
    }


async def _send(send: Send, line: re.Match[str], variables: Mapping[str, str]) -> Reply:
    def filled(text: str) -> str:
        return re.sub(r"\$(\w+)", lambda name: json.dumps(variables[name[1]])[1:-1], text)

    headers = {
        "X-Vault-Token": variables[line["token"] or "root"],
        "X-Vault-Wrap-TTL": line["wrap"],
        "Content-Type": "application/merge-patch+json" if line["method"] == "PATCH" else "application/json",
    }
    headers = {name: value for name, value in headers.items() if value}
    return await send(
        line["method"], f"/v1/{filled(line['path'])}", headers, filled(line["body"] or "").encode()
    )


def _document(reply: Reply) -> Any:
    return json.loads(reply.body) if reply.body and "json" in reply.content_type else None


def _field(value: Any, dotted: str) -> Any:
    for name in dotted.split("."):
        value = value[int(name)] if isinstance(value, list) else (value or {}).get(name)
    return value


def shape_of(reply: Reply) -> Shape:
    """Messages are not part of it. Of warnings, only the one about unknown fields is."""
    shape, document = {"status": str(reply.status)}, _document(reply)
    if document is None:
        return shape | {"body": reply.content_type.partition(";")[0] if reply.body else "empty"}
    if any(_UNKNOWN_FIELDS.search(warning) for warning in document.pop("warnings", None) or ()):
        shape["warnings"] = "unknown fields"
    # Vault repeats the data of some answers of sys/ beside the envelope, for its oldest clients.
    if isinstance(data := document.get("data"), dict) and data and data.items() <= document.items():
        document = {name: value for name, value in document.items() if name not in data}
        shape["repeated_data"] = "true"
    kinds: dict[str, set[str]] = {}
    for name, kind in _fields(document, ""):
        kinds.setdefault(name, set()).add(kind)
    return shape | {name: "|".join(sorted(found - {"empty"} or found)) for name, found in kinds.items()}


def _fields(value: Any, name: str) -> Iterator[tuple[str, str]]:
    """Go writes an empty list or map as null or as itself, by chance, so the three count as one."""
    if value is None or value in ([], {}):
        yield name, "empty"
    elif isinstance(value, dict):
        if name:
            yield name, "object"
        for key, inner in value.items():
            yield from _fields(inner, f"{name}.{'*' if _CHOSEN_KEY.fullmatch(key) else key}".lstrip("."))
    elif isinstance(value, list):
        yield name, "list"
        for inner in value:
            yield from _fields(inner, f"{name}.*")
    elif isinstance(value, bool):
        yield name, json.dumps(value)
    else:
        yield name, "text" if isinstance(value, str) else "number"


def differences(vault: Shape, ours: Shape) -> list[str]:
    """`200→404` for the status; else `-FIELD` for one that we lack, `+FIELD` for one that only we have, and
    `~FIELD` for another type or value. Nothing is listed below a field that differs itself."""
    if vault["status"] != ours["status"]:
        return [f"{vault['status']}→{ours['status']}"]
    names = {name for name in vault.keys() | ours.keys() if vault.get(name) != ours.get(name)}
    return [
        ("-" if name not in ours else "+" if name not in vault else "~") + name
        for name in sorted(names)
        if not any(name.startswith(f"{other}.") for other in names)
    ]
