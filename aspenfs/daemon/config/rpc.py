"""The control method behind `aspen config`.

config.list
    params  scope: `host` or `cluster`; nil = both
    items   {name, value, source, command} in no order; nil every second
    result  {missing: the causes for which some settings could not be read}
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.monitoring.setting import Setting

Source = Callable[[], Awaitable[Sequence[Setting]]]


def config_commands(
    host: Sequence[Source],
    cluster: Sequence[Source] = (),
    barrier: Callable[[], Awaitable[object]] | None = None,
) -> Mapping[str, Command]:
    """Returns the method. A source that fails does not hide the others. A client has no `barrier`."""

    async def list_(call: Call) -> Mapping[str, Any]:
        wanted = call.params.get("scope")
        missing = set[str]()
        if wanted not in (None, "host", "cluster"):
            raise errors.InvalidArgument("scope must be host or cluster")
        if wanted == "cluster" and barrier is None:
            raise errors.NotSupported(
                "the cluster's settings are not available on a client: run this command on a member"
            )

        async def send(scope: str, sources: Sequence[Source]) -> None:
            for source in sources:
                try:
                    settings = await source()
                except (errors.AspenError, OSError) as error:
                    missing.add(str(error))
                    continue
                for setting in settings:
                    await call.item(setting._asdict() | {"name": f"{scope}.{setting.name}"})

        if wanted != "cluster":
            await send("host", host)
        if wanted != "host" and barrier is not None:
            try:
                await barrier()
            except errors.AspenError as error:
                missing.add(str(error))
            else:
                await send("cluster", cluster)
        return {"missing": sorted(missing)}

    return {"config.list": Command(with_keepalive(list_))}
