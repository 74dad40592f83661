"""How paths are matched and fields are sorted, for every engine."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import ANY, NONE, ApiRoute, Fields, RouteTable
from tests.support.secrets.engines import run

KEY = Fields(
    "type", backup=False, period=0, keys=[], kind=("a", "b"), cache=True, batch=Fields("input", x="")
)
TABLE = RouteTable(
    ApiRoute("keys", list=NONE),
    ApiRoute("keys/{name}", read=NONE, update=KEY),
    ApiRoute("mounts/{path*}/tune", update=NONE),
    ApiRoute("mounts/{path*}", update=ANY, delete=NONE),
)


def answer(operation, path, data=None):
    async def echo(request):
        return SecretsResponse(data=request.data, warnings=["own"])

    return run(lambda: TABLE.answer(SecretsRequest(SecretsOperation(operation), path, data or {}), echo))


@pytest.mark.parametrize(
    "default",
    [{"backup": "false"}, {"period": "0s"}, {"keys": []}, {"keys": None}, {"kind": "b"}, {"cache": "true"}],
)
def test_unsupported_field_passes_with_its_default_and_never_reaches_the_handler(default):
    found = answer("create", "keys/a", {"type": "t", **default})
    assert (found.data, found.warnings) == ({"type": "t"}, ["own"])


@pytest.mark.parametrize(
    ("name", "value"),
    [("backup", True), ("backup", "maybe"), ("period", "1h"), ("keys", "k"), ("kind", "c"), ("cache", False),
     ("kind", {"a": 1}), ("batch", [{"input": "i"}, {"x": "y"}])],
)  # fmt: skip
def test_unsupported_field_is_refused_by_name(name, value):
    with pytest.raises(errors.InvalidArgument, match=rf"^{name}(\.x)?: is not supported"):
        answer("update", "keys/a", {name: value})


def test_unknown_fields_are_named_in_a_warning_and_never_reach_the_handler():
    found = answer(
        "update", "keys/a", {"typ": 1, "batch": [{"input": "i", "z": 1}, {"z": 2}, 3], "name": "a"}
    )
    assert found.data == {"batch": [{"input": "i"}, {}, 3]}
    assert found.warnings == ["own", "these fields are unknown and were ignored: batch.z, typ"]
    assert "the path gives their values: name" in answer("update", "keys/a", {"name": "b"}).warnings[1]
    assert answer("update", "mounts/a/b", {"path": 1}).data == {"path": 1}


def test_only_the_tables_paths_and_verbs_are_answered():
    assert answer("list", "keys/").data == {}
    assert answer("delete", "mounts/a/tune").data == {}
    assert answer("update", "mounts/a/b/tune", {"a": 1}).data == {}
    for path in ("keys/a/b", "key", "mounts", ""):
        with pytest.raises(errors.NotFound):
            answer("read", path)
    with pytest.raises(errors.NotSupported, match="supports read, update"):
        answer("delete", "keys/a")
