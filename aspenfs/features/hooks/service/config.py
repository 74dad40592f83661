"""The hooks, the tickets for forwards and this host's allowlist, for `aspen config`.

A declaration should name its secrets by their paths. But people do put a token into a URL or a script, so
free text appears only as a digest, which still shows that it has changed.
"""

import hmac
import json
import re
import tomllib
from dataclasses import asdict
from typing import Any, Final

import trio

from aspenfs.features.hooks.core import declaration
from aspenfs.features.hooks.service import host_file
from aspenfs.features.hooks.service.forward_receiver import read_tickets
from aspenfs.features.hooks.service.service import HookService
from aspenfs.features.resources import Resources
from aspenfs.monitoring.setting import CLUSTER, Setting, settings_of
from aspenfs.outgoing.url import parse_url

_NO_FREE_TEXT: Final = re.compile(r".*secret.*|name|proxy|dead_on|pause_on")  # fields of a handler


async def host_settings(resources: Resources) -> list[Setting]:
    file = resources.options["hooks"]
    allowed = await trio.to_thread.run_sync(host_file.load, file, abandon_on_cancel=True)
    programs = [
        {
            "program": program.path,
            "user": program.user,
            "arguments": "any" if program.arguments is None else _hidden(resources, program.arguments),
        }
        for program in allowed.programs
    ]
    values = {
        "exec": programs,
        "webhook.allow": allowed.hosts,
        "webhook.ca_file": allowed.ca_file,
        "forward.listen": allowed.listen,
    }
    return settings_of("hooks", values, "edit that file", source=file)


async def cluster_settings(hooks: HookService) -> list[Setting]:
    settings = [
        Setting(f"hook_ticket.{name}.topic", ticket["topic"], CLUSTER, f"aspen hook ticket revoke {name}")
        for name, ticket in read_tickets(hooks.resources.store).items()
    ]
    for name in hooks.registry.names():
        values = _declared(hooks.resources, hooks.registry.text(name))
        values["editor_files"] = hooks.registry.hook(name).editor_files
        settings += settings_of(f"hook.{name}", values, f"aspen hook put {name} -f FILE")
        is_paused = hooks.registry.progress(name).paused
        command = f"aspen hook {'resume' if is_paused else 'pause'} {name}"
        settings.append(Setting(f"hook.{name}.paused", is_paused, CLUSTER, command))
    return settings


def _declared(resources: Resources, text: str) -> dict[str, Any]:
    hook = declaration.parse(text)
    table = tomllib.loads(text)
    values = {"events": table["events"], "prefix": table.get("prefix", ""), "where": hook.where}
    values |= {"timeout_s": hook.timeout_s, "retry": asdict(hook.retry)}
    for field, value in table[hook.kind].items():
        shown = value if _NO_FREE_TEXT.fullmatch(field) else _hidden(resources, value)
        if field == "url":
            url = parse_url(value)
            shown = f"{'https' if url.has_tls else 'http'}://{url.authority}/{shown}"
        elif field == "command" and isinstance(hook.handler, declaration.Exec):
            program, *arguments = hook.handler.command
            shown = f"{program} {_hidden(resources, arguments)}".rstrip()
        values[f"{hook.kind}.{field}"] = shown
    return values


def _hidden(resources: Resources, value: object) -> str:
    """Returns a digest. Its key is the cluster's id, so the output alone allows no guessing of passwords."""
    digest = hmac.digest(resources.cluster.encode(), json.dumps(value, sort_keys=True).encode(), "sha256")
    return f"(hidden {digest[:4].hex()})" if value else ""
