"""The page of a Pijul repository: its channels, and the state and log of one of them."""

from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import MAIN, spell
from aspenfs.features.forge.web.pages.repository_visit import ROWS, RepositoryVisit
from aspenfs.features.site.api import WebPage


async def log(repository_visit: RepositoryVisit) -> WebPage:
    pijul = PijulRepository(repository_visit.repository)
    page = repository_visit.visit.page_number
    titles = pijul.channel_names()
    title = repository_visit.rest.decode(errors="replace") or (
        MAIN if MAIN in titles else min(titles, default="")
    )
    channel = pijul.channel(title) if title else None
    names = list(channel.log)[::-1] if channel else []
    changes = [
        {
            "hash": spell(name),
            "message": change.message,
            "author": change.author,
            "time": change.time,
            "pusher": change.pusher,
        }
        async for name, change in pijul.walk(names[(page - 1) * ROWS : page * ROWS])
    ]
    values = {
        "channels": titles,
        "channel": title,
        "state": channel.state if channel else "",
        "changes": changes,
    }
    return repository_visit.page("pijul.html", "log", page=page, has_more=len(names) > page * ROWS, **values)
