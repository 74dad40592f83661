"""The page of HTTP routes, from the servers' tables. Routes that the code has in no table are listed here."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from aspenfs.features.access.core import routes as access
from aspenfs.features.access.core.schema import ANY, ApiRoute, Fields
from aspenfs.features.etcd.core.messages import METHODS
from aspenfs.features.etcd.service.gateway import _PATHS as ETCD_PATHS
from aspenfs.features.forge.core.short_urls import OWN_SEGMENTS
from aspenfs.features.forge.service import self_service, tracker_rpc
from aspenfs.features.forge.web.pages.section import _PAGES as FORGE_PAGES
from aspenfs.features.secrets.core import plain_keys
from aspenfs.features.secrets.core.kv import engine as kv
from aspenfs.features.secrets.core.kv import unversioned
from aspenfs.features.secrets.core.pki import engine as pki
from aspenfs.features.secrets.core.ssh import engine as ssh
from aspenfs.features.secrets.core.transit import routes as transit
from aspenfs.features.secrets.web import key_methods
from aspenfs.features.topics.web.api import _FIELDS as TOPIC_FIELDS
from tools.reference_pages.markdown import names, prose, table

_ENGINES = (
    ("KV version 2", "secret/", kv),
    ("KV version 1", "{mount}/", unversioned),
    ("Keys of kv/", "keys/", plain_keys),
    ("PKI", "pki/", pki),
    ("SSH", "ssh/", ssh),
    ("Transit", "transit/", transit),
)
_GIT = (
    ("GET", "info/refs", "lists refs, by git's smart protocol"),
    ("POST", "git-upload-pack", "clones and fetches"),
    ("POST", "git-receive-pack", "pushes"),
    ("GET, POST", "checks/{commit}", "reads or reports the results of CI"),
    ("POST", "info/lfs/objects/batch", "starts transfers of Git LFS"),
    ("GET, PUT", "info/lfs/objects/{oid}", "downloads or uploads an LFS object"),
    ("GET, POST", "info/lfs/locks", "lists or takes LFS locks"),
    ("POST", "info/lfs/locks/verify", "checks LFS locks before a push"),
    ("POST", "info/lfs/locks/{id}/unlock", "releases an LFS lock"),
)
_SITE = {
    "/": "the [start page](forge.md#the-start-page), or without a session a redirect to `/forge`",
    "/forge /forge/{repo} /forge/-/new": "repositories",
    "/waiting": "the patches and issues that wait for you",
    "/account": "your sessions, SSH keys and tokens",
    "/changes": "the changes of keys, secrets and branches, with their writers",
    "/people /people/{id} /groups /audit": "identities with their credentials, groups, and the audit trail",
    "/secrets /secrets/{path*} /keys /keys/{key*}": "[secrets and keys](secrets.md#web-pages)",
    "/~files /~files/{share} /~files/{share}/{path*}": "[the files of shares](shares.md#in-the-browser)",
    "/invitation /invitation/accept": "where the holder of a link chooses a password",
    "/second-factor": "your second factor",
    "/topics /topics/{topic} /topics/{topic}/{group}": "topics and consumer groups",
    "/cluster": "members, conditions, plots, certificates and clients",
    "/sign-in /sign-in/oidc/{mount} /sign-out": "sessions",
    "/static/{name}": "the style sheet and the icon",
}


def blocks() -> Iterator[str]:
    yield "# HTTP routes"
    yield prose("""A member serves these routes at its [HTTP addresses](vault.md#addresses-and-tls), except
        where a section names another address. In a path, `{name}` stands for one segment, and `{name*}` for
        one or more. A `{repo}` can include folders.""")
    yield from _own_api()
    yield "## Git"
    yield table(
        ("method", "path", "purpose"),
        ((verbs, f"`/forge/{{repo}}.git/{path}`", text) for verbs, path, text in _GIT),
    )
    yield prose(f"""These paths also work without `/forge`, as [short URLs](forge.md#short-urls), unless the
        repository's name begins with one of the site's own segments: {names(sorted(OWN_SEGMENTS))}.""")
    yield "[Pijul](../pijul.md) sends GET and POST to `/forge/{repo}/.pijul`."
    yield "## Web interface"
    pages = names(page.decode() for page in FORGE_PAGES if page)
    rows = [(names(paths.split()), text) for paths, text in _SITE.items()]
    rows.insert(1, ("`/forge/{repo}/-/{page*}`", f"[a repository's pages](forge.md#web-interface): {pages}"))
    yield table(("paths", "subject"), rows)
    yield "## The portable `aspen`"
    yield "These need no token. [`aspen` on a laptop](../laptop.md) shows their use."
    rows = [
        ("`GET /aspen/aspen.pyz`", "the commands that work by login, as one file that Python 3.15 runs"),
        ("`GET /aspen/install.py`", "the installer, which the pasted line and `aspen self-update` run"),
    ]
    yield table(("request", "answer"), rows)
    yield "## etcd's API"
    yield prose("""The address of [`-o etcd=`](../etcd.md) serves these methods by gRPC, and as JSON by POST.
        `/v3beta/` is the same as `/v3/`. It also answers `GET /health` and `GET /version`.""")
    rows = [
        (f"`{method.path}`", names(f"/v3/{path}" for path, to in ETCD_PATHS.items() if path and to == name))
        for name, method in METHODS.items()
    ]
    yield table(("gRPC method", "JSON path"), rows)
    yield from _vault_api()


def _own_api() -> Iterator[str]:
    yield "## Metrics and events"
    rows = [
        ("`GET /api/v1/addresses`", "`cluster_id`, and the URLs of the `members`, for any valid token"),
        (
            "`POST /api/v1/cluster/show`",
            "as `result`, the JSON of `aspen status --login`, for any valid token",
        ),
        (
            "`POST /api/v1/export/line`",
            "the public `line` and the `trust` of the export `name`, and a share's `subtree`, for a token "
            "that may mount it",
        ),
        (
            "`POST /api/v1/share/list`, `add`, `remove`, `end`",
            "as `result`, the JSON of [`aspen share`](shares.md#who-may-share)",
        ),
        ("`GET /api/v1/events`", "the [event stream](events.md#the-event-stream)"),
        (
            "`GET /api/v1/metrics`",
            "[metrics](metrics.md), if the token may read `sys/metrics`; it is audited",
        ),
        ("`GET /metrics`, `GET /`", "metrics at `-o metrics=`, without a token or a quorum, even if sealed"),
        ("`GET /livez`, `GET /readyz`, `GET /health`", "probes at `-o metrics=`, which answer 200 or 503"),
    ]
    yield table(("request", "answer"), rows)
    yield "## Keys"
    yield prose("""These serve [keys by a login](kv.md#keys-by-a-login). Keys and values are in base64.
        An answer has `items` and `result`, whose `next` is the `start` of the following page.""")
    rows = [
        (f"`POST /api/v1/kv/{name}`", names(known.split()))
        for name, (_, known) in key_methods.METHODS.items()
    ]
    yield table(("request", "fields"), rows)
    yield "## Topics"
    yield "The [reference for topics](topics.md#http-api) explains the fields."
    rows = []
    for action, fields in TOPIC_FIELDS.items():
        group = "" if action == "publish" else "groups/{group}/"
        rows.append((f"`POST /api/v1/topics/{{topic}}/{group}{action}`", names(fields)))
    yield table(("request", "fields"), rows)
    yield "## Accounts, repositories and reviews"
    yield "See [their fields and answers](access.md#the-api-of-accounts-repositories-and-reviews)."
    groups = defaultdict(list)
    for name in (*self_service.METHODS, *tracker_rpc.METHODS):
        group, _, method = name.rpartition(".")
        groups[f"`POST /api/v1/{group.replace('.', '/')}/{{method}}`"].append(method)
    yield table(("request", "methods"), ((path, names(methods)) for path, methods in groups.items()))
    yield "## Rights and audit"
    yield "See [`aspen access`](access.md#aspen-access). An answer has `result` and `items`."
    reports = {
        "access/who": "path",
        "access/show": "name",
        "access/check": "name action path",
        "changes/list": "path since_ns until_ns by count all diff",
        "audit/search": "name count since until",
        "identity/invite": "name groups ttl until same_person link_account",
        "identity/invite-again": "name ttl end_password",
        "identity/sign-out": "name accessor",
        "identity/preview-sign-out": "name accessor",
        "identity/withdraw": "name",
        "identity/remove": "name",
        "identity/check-name": "name groups",
        "identity/preview-link": "name login groups",
        "identity/resolve": "name to_grant with_tokens",
        **{f"identity/{one}": "name" for one in ("preview", "preview-own", "revoke", "revoke-own")},
    }
    yield table(
        ("request", "fields"), ((f"`POST /api/v1/{one}`", names(reports[one].split())) for one in reports)
    )


def _vault_api() -> Iterator[str]:
    yield "## Vault's API"
    yield prose("""These paths follow `/v1/`. They are also the paths of policies, and of
        `aspen secrets read`, `write`, `list` and `delete`. Engines and auth methods are shown at their usual
        mount paths. See also the [differences from Vault](vault.md).

        Each operation needs the capability of the same name: `read` is GET, `list` is LIST, `create` and
        `update` are POST or PUT, `patch` is PATCH, and `delete` is DELETE. Where `create` is listed, the
        first write needs it; elsewhere every write is an `update`. A note in parentheses says that a route
        needs `sudo` as well, or needs something else instead.

        Any other path gives 404, and any other operation 405. Policies are checked first, so a caller without
        access gets 403 either way. Fields in the query of a write, or in the body of a read, are ignored with
        a warning.

        `sys/internal/ui/mounts` shows the mounts that a token can use, and spends none of the token's uses.
        `sys/leader` reports `is_self: true` on every member that has a quorum.""")
    sections = defaultdict(list)
    for route in access.ROUTES:
        first, second, *_ = route.path.split("/")
        sections[f"auth/{second}" if first == "auth" else first].append(route)
    for title, routes in sections.items():
        yield from (f"### {title}/", _routes("", routes))
    for title, prefix, engine in _ENGINES:
        yield from (f"### {title}", _routes(prefix, engine.ROUTES))


def _routes(prefix: str, routes: Iterable[ApiRoute]) -> str:
    """Returns a table in which routes that differ only in their paths share a row."""
    paths = defaultdict(list)
    for route in routes:
        verbs = defaultdict(list)
        for verb, fields in route.verbs.items():
            verbs["any" if fields is ANY else names(sorted(_fields(fields)))].append(verb.value)
        taken = (
            f"{', '.join(some)}: {text}" if len(verbs) > 1 else text for text, some in verbs.items() if text
        )
        paths[", ".join(route.verbs) + _needs(prefix, route), "; ".join(taken)].append(prefix + route.path)
    return table(("paths", "operations", "fields"), ((names(some), *row) for row, some in paths.items()))


def _fields(fields: Fields) -> Iterator[str]:
    yield from fields.taken
    for name, nested in fields.nested.items():
        yield from [f"{name}.{inner}" for inner in _fields(nested)] or [name]


def _needs(prefix: str, route: ApiRoute) -> str:
    if route in access.KEY_SHARE_ROUTES:
        can_cancel = "delete" in route.verbs
        return " (key shares; delete needs any token)" if can_cancel else " (key shares)"
    if route in access.PREFLIGHT:
        return " (any token)"
    if route in access.SEALED:
        return " (no token, even if sealed)"
    if route.is_open:
        return " (the wrapping token)" if route.path.startswith("sys/wrapping/") else " (no token)"
    if route.admitted_as:
        return f" (access to `{prefix}{route.admitted_as}`, and to each change)"
    return " (sudo)" if route.sudo else ""
