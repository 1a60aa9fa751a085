"""Defines the schedules. Run `python schedules.py` once per release, like a database migration."""

import asyncio

from settings import make_service

from unanimity import durable


async def main() -> None:
    async with make_service([]) as service:
        await service.schedule(durable.remote("tidy"), id="tidy", cron="30 2 * * *")


if __name__ == "__main__":
    asyncio.run(main())
