"""A long-lived chat agent that streams its replies and keeps its history short.

    python examples/chat_agent.py chat.db ann serve &
    python examples/chat_agent.py chat.db ann watch &       # once the agent has printed "ready"
    python examples/chat_agent.py chat.db ann say I like green tea
    python examples/chat_agent.py chat.db ann say bye

The journal is a file or a PostgreSQL URL. Kill the agent at any time and start it again: it answers
each message once and in order, including the messages that were sent while it was down.
"""

import argparse
import asyncio
from collections.abc import AsyncIterator, Callable

from unanimity import CoordinationService, durable

TURNS_PER_GENERATION = 3  # a few hundred in a real program


async def stand_in_model(memory: str, text: str) -> AsyncIterator[str]:
    """Yield a reply, one token at a time."""
    for token in (f"{text} (after {memory})" if memory else text).split():
        await asyncio.sleep(0.01)
        yield token


class Agent:
    def __init__(self, model: Callable[[str, str], AsyncIterator[str]] = stand_in_model) -> None:
        self.model = model

    @durable.step(read_only=True)
    async def reply(self, memory: str, text: str) -> str:
        tokens = []
        async for token in self.model(memory, text):
            await durable.publish("tokens", token)  # published again by each attempt
            tokens.append(token)
        return " ".join(tokens)

    @durable.workflow
    async def conversation(self, memory: str = "", turns: int = 0) -> int:
        for _ in range(TURNS_PER_GENERATION):
            text = await durable.receive("says", str)
            if text == "bye":
                return turns
            await durable.publish("replies", await self.reply(memory, text))  # appears exactly once
            memory, turns = text, turns + 1  # a real agent would keep a summary
        # Delete the history. The run keeps its id, its unread messages and its streams.
        await durable.continue_as_new(self.conversation, memory, turns)

    async def serve(self, journal: str, user: str) -> None:
        """Start or resume the user's conversation, and run it until the user says "bye"."""
        async with CoordinationService(
            {}, journal=journal, workflows=[self.conversation]
        ) as service:
            run = await service.start_workflow(self.conversation, id=f"chat-{user}")
            print("ready", flush=True)
            print(await run.result(), "turns")


async def say(journal: str, user: str, text: str) -> None:
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        if not await service.send(f"chat-{user}", "says", text):
            print("The conversation has ended.")


async def watch(journal: str, user: str) -> None:
    """Print the tokens as they arrive, with one line for each attempt at a reply."""
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        run = service.get_workflow(f"chat-{user}")
        previous = None
        async for item in run.follow("tokens", str):
            if previous is not None and item.call != previous.call:
                print()
            elif previous is not None and item.attempt != previous.attempt:
                print("[interrupted]")  # a graphical client would erase the line
            print(item.value, end=" ", flush=True)
            previous = item
        print()


def main() -> None:
    parser = argparse.ArgumentParser(description="A long-lived chat agent.")
    parser.add_argument("journal", help="a file or a PostgreSQL URL")
    parser.add_argument("user")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("serve")
    commands.add_parser("watch")
    commands.add_parser("say").add_argument("words", nargs="+")
    args = parser.parse_args()
    if args.command == "serve":
        asyncio.run(Agent().serve(args.journal, args.user))
    elif args.command == "watch":
        asyncio.run(watch(args.journal, args.user))
    else:
        asyncio.run(say(args.journal, args.user, " ".join(args.words)))


if __name__ == "__main__":
    main()
