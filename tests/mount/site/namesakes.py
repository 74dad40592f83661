"""Replaces the subject of a form by a namesake, for `test_all_forms.py`.

`NAMESAKES` has an entry for each page of `form_table.py`, and for each row that differs from its page. An
entry gets the `Scene` and the row's `Case`, after the row's other cases have run. It returns the address of
the page that shows the namesake to the administrator. A text in its place says why there can be no namesake.
"""

from contextlib import suppress
from urllib.parse import urlsplit

from aspenfs import errors


def _delete(scene, path):
    with suppress(errors.NotFound):  # the row's own form may have deleted it
        scene.team.call("secrets.request", operation="delete", path=path, data={})


def _last_part(address):
    return urlsplit(address).path.rpartition("/")[2]


def _person(scene, case):
    name = case.person or scene.names_by_page.get(case.address) or case.visitor.name
    _delete(scene, f"identity/entity/name/{name}")
    _delete(scene, f"auth/userpass/users/{name}")
    scene.team.call("identity.invite", name=name)
    return scene.page_of(name)


def _group(scene, case):
    name = case.group or case.address.partition("?name=")[2]
    members = [scene.team.read(f"identity/entity/name/{case.person}")["id"]] if case.person else []
    _delete(scene, f"identity/group/name/{name}")
    scene.team.write("identity/group", name=name, member_entity_ids=members)
    return f"/groups?name={name}"


def _secret(scene, case):
    """The namesake has the same fields, and the same numbers for its versions."""
    name = _last_part(case.address)
    _delete(scene, f"secret/metadata/{name}")
    for _ in range(2):
        scene.team.write(f"secret/data/{name}", data={"password": "of the namesake", "user": "app"})
    return f"/secrets/secret/{name}?tab=versions"


def _key(scene, case):
    path = f"keys/{_last_part(case.address)}"
    _delete(scene, path)
    scene.team.write(path, value="of the namesake")
    return f"/{path}?tab=history"


def _repository(scene, case):
    """The former repository stays, under another name. The tabs of the settings count issues and patches."""
    name = urlsplit(case.address).path.split("/")[2]
    with suppress(errors.NotFound):  # the row's own form has renamed or deleted it
        scene.team.call("forge.rename", name=name, new_name=scene.name())
    scene.team.call("forge.create", name=name, admins=["admin", "bob"])
    return f"/forge/{name}/-/settings"


def _share(scene, case):
    """The namesake has the same folder, with the same files and people."""
    path = "/".join(urlsplit(case.address).path.split("/")[1:3]).removeprefix("~")
    scene.team.call("share.end", path=path)
    scene.team.call("share.add", path=path, who=["bob"], write=True)
    return f"/~{path}?tab=people" if "tab=people" in case.address else f"/~{path}"


_CREATES = "it creates its subject, and the row's change is that somebody else takes the name first"

NAMESAKES = {
    "sign-in": _person,
    "sign-in: Sign in with oidc": "it only leads to the provider",
    "sign-out": "it ends the session of its own cookie",
    "invitation": _person,
    "account": _person,
    "second-factor": _person,
    "people": _CREATES,
    "person": _person,
    "person: leave": _group,
    "groups": _group,
    "secrets": _secret,
    "secrets edit": _secret,
    "secrets paste": _secret,
    "secrets versions": _secret,
    "secrets access": "a share is for a name, and so for each secret that gets this name later",
    "keys": _key,
    "keys history": _key,
    "new repository": _CREATES,
    "settings": _repository,
    "new issue": _repository,
    "new patch": _repository,
    "item": _repository,
    "files": _share,
    "files: create": _CREATES,
    "files people": _share,
    "files versions": _share,
}
