"""Pages show a login in place of a generated name."""

from aspenfs.features.site.web.filters import person
from aspenfs.features.site.web.person_labels import with_labels
from tests.support.secrets.people import Place
from tests.support.trio_loop import in_trio


@in_trio
async def test_only_marked_names_get_a_label_and_it_stays_text():
    at, name = await Place().start(), "entity_49c4b182"
    await at.write("sys/auth/jwt", type="jwt")
    await at.entity(name, ((await at.read("sys/auth/jwt"))["accessor"], "<i>carl"))
    page = await with_labels(at.core, f"{name}: {person(f'<b>, {name}')}".encode())
    assert page.decode() == f'{name}: &lt;b&gt;, <bdi title="{name}">jwt:&lt;i&gt;carl</bdi>'
