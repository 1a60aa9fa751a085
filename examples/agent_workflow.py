"""An agent that survives crashes, and changes nothing until a person approves.

    python examples/agent_workflow.py [FOLDER]

The agent calls a model and a tool. Once a person approves its result, it updates both stores
atomically. The process is killed while it waits for the approval, and the next one resumes without
calling the model again.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from unanimity import CoordinationService, durable
from unanimity.stores import FileStore, SqliteStore


@durable.step(read_only=True)
async def ask_model(messages: list[str]) -> str:
    """A stand-in for the model: it first requests a lookup, and then a write."""
    print(f"  the model reads {len(messages)} messages")
    return "look up: tea" if len(messages) == 1 else "write: Ann drinks green tea"


@durable.step
def look_up(word: str) -> str:
    """A tool; plain functions run in a thread."""
    print(f"  the tool looks up {word!r}")
    return f"{word}: green or black"


@durable.workflow
async def assistant(task: str) -> str:
    """Work on a task, and store the result once it is approved."""
    messages: list[str] = [task]
    while (reply := await ask_model(messages)).startswith("look up: "):
        messages.append(await look_up(reply.removeprefix("look up: ")))
    fact = reply.removeprefix("write: ")
    if not await durable.receive("approval", timeout_seconds=7 * 86_400):
        return "rejected"
    async with durable.transaction() as tx:
        tx.on("facts").execute("INSERT INTO facts VALUES (?)", [fact])
        tx.on("notes").put("ann.txt", fact.encode())
    return fact


def make_service(folder: Path) -> CoordinationService:
    """Create the service; both processes use the same configuration."""
    stores: dict[str, Any] = {
        "facts": SqliteStore(folder / "facts.db"),
        "notes": FileStore(folder / "notes"),
    }
    return CoordinationService(stores, journal=folder / "journal.db", workflows=[assistant])


async def begin(folder: Path) -> None:
    """Start the agent, and kill the process while it waits."""
    async with make_service(folder) as service:
        async with service.transaction("schema") as tx:
            tx.on("facts").execute("CREATE TABLE IF NOT EXISTS facts (fact TEXT)")
        run = await service.start_workflow(assistant, "What does Ann drink?", id="task-1")
        while (await run.describe()).state != "waiting":
            await asyncio.sleep(0.01)
        print("killed while it waits for a person", flush=True)
        os.kill(os.getpid(), signal.SIGKILL)


async def approve(folder: Path) -> None:
    """In a new process, send the approval, which resumes the agent."""
    async with make_service(folder) as service:
        await service.send("task-1", "approval", True, id="click-1")
        print("written:", await service.get_workflow("task-1").result())
        print("row:", await service.stores["facts"].fetch("SELECT * FROM facts"))
        print("file:", await service.stores["notes"].get_text("ann.txt"))


def main() -> None:
    """Run both processes."""
    if sys.argv[1:2] == ["begin"]:
        return asyncio.run(begin(Path(sys.argv[2])))
    folder = Path(sys.argv[1] if sys.argv[1:] else tempfile.mkdtemp())
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run([sys.executable, __file__, "begin", str(folder)], check=False)
    asyncio.run(approve(folder))


if __name__ == "__main__":
    main()
