"""`unanimity reset-tokens`: lets a service's stores accept the tokens of a new lock manager."""

from __future__ import annotations

import asyncio
from argparse import Namespace

from .._backends.consensus.commands import as_command
from .._coordination.internals import Internals
from .._runtime.blocking import async_of
from .._service import CoordinationService
from .loading import load_service
from .output import report


def reset_tokens_verb(arguments: Namespace) -> int:
    """Reset the fencing tokens of the service's stores."""
    with as_command():
        return _reset_tokens(arguments)


def _reset_tokens(arguments: Namespace) -> int:
    loaded = load_service(arguments.service)
    service: CoordinationService = async_of(loaded)
    if Internals(service).started is None and (host := Internals(service).workflows) is not None:
        host.keep_only([])

    async def reset() -> list[str]:
        async with service:
            return await service.reset_fencing_tokens()

    if loaded is service:
        names = asyncio.run(reset())
    else:
        with loaded:
            names = loaded.reset_fencing_tokens()
    text = f"reset the fencing tokens of {', '.join(names) or 'no store'}"
    report(arguments, {"stores": names}, text)
    return 0
