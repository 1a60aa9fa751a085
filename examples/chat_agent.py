"""A chat agent with one conversation per user, which streams its replies.

    python examples/chat_agent.py chat.db serve &
    python examples/chat_agent.py chat.db watch ann &       # once the agent has printed "ready"
    python examples/chat_agent.py chat.db say ann I like green tea
    python examples/chat_agent.py chat.db say ann bye

A message goes to the user's conversation, and starts one if there is none.
The journal is a file or a PostgreSQL URL. Kill the agent at any time and start it again: it answers
each message once and in order, including the messages that were sent while it was down.
"""

import argparse
import asyncio
from collections.abc import AsyncIterator, Callable
from uuid import uuid4

from unanimity import CoordinationService, durable

TURNS_PER_GENERATION = 3  # a few hundred in a real program
IDLE_SECONDS = 30 * 60
CONVERSATION = durable.remote("conversation")  # for processes without the agent's code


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

    @durable.workflow(name="conversation", key="user", join=True)
    async def conversation(self, user: str, memory: str = "", turns: int = 0) -> int:
        for _ in range(TURNS_PER_GENERATION):
            try:
                text = await durable.receive("says", str, timeout_seconds=IDLE_SECONDS)
            except TimeoutError:
                return turns  # if a message arrives just now, the function is called again
            if text == "bye":
                return turns
            await durable.publish("replies", await self.reply(memory, text))  # appears exactly once
            memory, turns = text, turns + 1  # a real agent would keep a summary
        # Delete the history. The run keeps its id, its unread messages and its streams.
        await durable.continue_as_new(self.conversation, user, memory, turns)

    async def serve(self, journal: str) -> None:
        """Run the conversations of all users."""
        async with CoordinationService({}, journal=journal, workflows=[self.conversation]):
            print("ready", flush=True)
            await asyncio.Event().wait()


async def say(journal: str, user: str, text: str, request_id: str) -> None:
    """Send a message. Repeating a request with the same id has no effect."""
    service = CoordinationService({}, journal=journal, workflows=[])
    async with service, service.transaction() as tx:
        tx.start_workflow(CONVERSATION, user, id=request_id)
        tx.send(request_id, "says", text, id=request_id)


async def watch(journal: str, user: str) -> None:
    """Print the tokens as they arrive, with one line for each attempt at a reply."""
    async with CoordinationService({}, journal=journal, workflows=[]) as service:
        run = await service.start_workflow(CONVERSATION, user)  # leads to the open conversation
        previous = None
        async for item in run.follow("tokens", str):
            if previous is not None and item.call != previous.call:
                print()
            elif previous is not None and item.attempt != previous.attempt:
                print("[interrupted]")  # a graphical client would erase the line
            print(item.value, end=" ", flush=True)
            previous = item
        print(f"\n{await run.result()} turns")


def main() -> None:
    parser = argparse.ArgumentParser(description="A chat agent.")
    parser.add_argument("journal", help="a file or a PostgreSQL URL")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("serve")
    commands.add_parser("watch").add_argument("user")
    sender = commands.add_parser("say")
    sender.add_argument("user")
    sender.add_argument("words", nargs="+")
    args = parser.parse_args()
    if args.command == "serve":
        asyncio.run(Agent().serve(args.journal))
    elif args.command == "watch":
        asyncio.run(watch(args.journal, args.user))
    else:
        asyncio.run(say(args.journal, args.user, " ".join(args.words), str(uuid4())))


if __name__ == "__main__":
    main()
