"""A `Driver` in another process, which a crash point can kill in the middle of a call."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from functools import partial
from multiprocessing.connection import Connection, Pipe
from typing import Any

import forked
from oracles.memory_model_driver import Driver, Stores

SECONDS = 120


class Killed(Exception):
    """The worker has reached its crash point."""


class Worker:
    """Has the methods of `Driver`."""

    def __init__(self, stores: Stores, point: str = "") -> None:
        environment = {**os.environ, **({"UNANIMITY_CRASH_AT": point} if point else {})}
        self._pipe, other = Pipe()
        with other:
            command = [sys.executable, "-m", __name__]
            self._process = forked.Popen(command, stdin=other.fileno(), env=environment)
        self._pipe.send(stores)

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait(SECONDS)
        self._pipe.close()

    def __getattr__(self, method: str) -> Any:
        return partial(asyncio.to_thread, self._call, method)

    def _call(self, method: str, *arguments: Any) -> Any:
        try:
            self._pipe.send((method, arguments))
            assert self._pipe.poll(SECONDS), f"{method}{arguments} hangs"
            return self._pipe.recv()
        except (EOFError, ConnectionError):
            assert self._process.wait(SECONDS) == -signal.SIGKILL, f"{method}{arguments} failed"
            raise Killed from None


async def _serve(pipe: Connection) -> None:
    driver = Driver(pipe.recv())
    async with driver.memory:
        while True:
            method, arguments = await asyncio.to_thread(pipe.recv)
            pipe.send(await getattr(driver, method)(*arguments))


if __name__ == "__main__":
    asyncio.run(_serve(Connection(os.dup(0))))
