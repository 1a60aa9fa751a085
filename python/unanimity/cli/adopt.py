"""`unanimity adopt`: import an existing table and its embeddings into a `Memory`."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from typing import TYPE_CHECKING, Any

from .._exceptions import ConfigError
from .compare import by_name
from .output import print_json, say
from .recover import object_of_module

if TYPE_CHECKING:
    from .._memory.adoption import Adoption


def adopt_verb(arguments: Namespace) -> int:
    """Show the remaining work, or perform it with --apply."""
    from .._runtime.blocking import async_of
    from ..memory import Memory

    others = by_name(arguments.keys, "KEYS", "graph=Note.id")
    memory = async_of(object_of_module(arguments.memory, "the memory"))
    if not isinstance(memory, Memory):
        raise ConfigError(
            f"{arguments.memory} must be a Memory or a function without arguments that returns "
            f"one, got {type(memory).__name__}"
        )
    adoption = asyncio.run(_adopt(memory, arguments, others))
    if arguments.json:
        print_json(adoption.to_dict())
    else:
        say(adoption.to_text())
        if not adoption.is_complete and not arguments.apply:
            say("nothing was changed; use --apply to make these changes")
    return 0 if adoption.is_complete else 1


async def _adopt(memory: Any, arguments: Namespace, others: dict[str, str]) -> Adoption:
    from .._memory.adoption import adopt

    async with memory:
        return await adopt(memory._core, arguments.id_field, others, is_applied=arguments.apply)
