"""`unanimity adopt`: import an existing table and its embeddings into a `Memory`."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from typing import Any

from .._exceptions import ConfigError
from .._memory.adoption import Adoption, adopt
from .._runtime.blocking import async_of
from ..memory import Memory
from .compare import by_name
from .output import report, say
from .recover import object_of_module


def adopt_verb(arguments: Namespace) -> int:
    """Show the remaining work, or perform it with --apply."""
    others = by_name(arguments.keys, "KEYS", "graph=Note.id")
    memory = async_of(object_of_module(arguments.memory, "the memory"))
    if not isinstance(memory, Memory):
        raise ConfigError(
            f"{arguments.memory} must be a Memory or a function without arguments that returns "
            f"one, got {type(memory).__name__}"
        )
    adoption = asyncio.run(_adopt(memory, arguments, others))
    report(arguments, adoption.to_dict(), adoption.to_text())
    if not (arguments.json or adoption.is_complete or arguments.apply):
        say("nothing was changed; use --apply to make these changes")
    return 0 if adoption.is_complete else 1


async def _adopt(memory: Any, arguments: Namespace, others: dict[str, str]) -> Adoption:
    async with memory:
        return await adopt(memory._core, arguments.id_field, others, is_applied=arguments.apply)
