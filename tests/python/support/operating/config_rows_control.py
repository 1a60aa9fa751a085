"""One check ("row") per setting of the control endpoint, added to those of `config_rows`."""

from __future__ import annotations

import asyncio

from ledger import Ledger
from operating.config_rows import World, row
from operating.control_requests import TOKEN, get, sockets


@row("control.enabled")
async def _(world: World) -> None:
    for is_enabled in (True, False):
        settings = {"control": {"enabled": is_enabled}, "journal": str(world.folder / "j.db")}
        async with world.service(settings, {"left": Ledger("left")}):
            assert bool(sockets(world.folder)) == is_enabled


@row("control.listen", "control.token", "control.read_token", "control.host_names")
async def _(world: World) -> None:
    reading = "a token that only reads"
    names = ["console.example"]
    control = {"listen": "0", "token": TOKEN, "read_token": reading, "host_names": names}
    settings = {"control": control, "journal": "memory:"}
    async with world.service(settings, {"left": Ledger("left")}) as service:
        url = service._endpoint.url

        async def ask(host: str, token: str, form: bytes | None = None) -> int:
            headers = {"Host": host, "Authorization": f"Bearer {token}"}
            path = "/" if form is None else "/act/pause"
            return (await asyncio.to_thread(lambda: get(f"{url}{path}", form, **headers)))[0]

        assert await ask("console.example", TOKEN) == 200
        assert await ask("other.example", TOKEN) == 421
        assert await ask("console.example", TOKEN + "x") == 401
        assert await ask("console.example", reading) == 200
        form = b"store=left&reason=why"
        assert await ask("console.example", reading, form) == 403
        assert await ask("console.example", TOKEN, form) == 200
