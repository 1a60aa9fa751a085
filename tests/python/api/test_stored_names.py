"""Stored data names private modules, and still finds their classes and steps after a move.

To write the sample journal, run this file with a released version.
"""

import asyncio
import json
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from suite import SUPPORT
from unanimity import CoordinationService, SqliteStore, durable
from unanimity.memory import Relation
from unanimity.stores import Match
from waiting import until

SAMPLES = SUPPORT / "samples"
VALUES = [
    Relation("Ann", "works at", "Acme"),
    durable.DraftDecision("rejected", "bob"),
    Match("a", 0.5, {}),
]
FILES = ("journal", "rows")
CALLS = []

LOOKUP = """
import gc, json, os, pickle, sys
gc.disable()
# Both orders share these slow imports, and each imports the package itself.
import langchain_core.tracers.context, langgraph.func, langgraph.graph
modules = json.load(sys.stdin)
if os.fork():
    assert os.wait()[1] == 0
    modules.reverse()
for module, names in modules:
    for name in names.split():
        found = pickle.loads(f"c{module}\\n{name}\\n.".encode())
        assert found.__module__ == module, (found, module)
        assert pickle.loads(pickle.dumps(found)) is found
files = [it.__file__ for it in {*sys.modules.values()} if "unanimity" in it.__name__
         and getattr(it, "__file__", None)]
assert len(files) == len({*files}), "a module was loaded twice"
os._exit(0)
"""


@durable.step
async def read_values():
    CALLS.append("read_values")
    return VALUES


async def create_table(tx):
    tx.on("rows").execute("CREATE TABLE notes (id)")


@durable.workflow
async def with_private_names():
    values = await read_values()
    draft = durable.Draft("notes")
    await draft.add(create_table)
    await draft.propose("ann")
    await durable.receive("go")
    return values


def service_in(folder):
    stores = {"rows": SqliteStore(folder / "rows.db")}
    return CoordinationService(
        stores, journal=folder / "journal.db", workflows=[with_private_names]
    )


@pytest.fixture
async def service(tmp_path):
    for name in FILES:
        with closing(sqlite3.connect(tmp_path / f"{name}.db")) as file:
            file.executescript((SAMPLES / f"private-names-{name}.sql").read_text())
    async with service_in(tmp_path) as service:
        yield service


@pytest.mark.integration
def test_every_released_class_keeps_its_module_in_both_orders_of_imports():
    names = [*json.loads((SAMPLES / "private-names.json").read_text()).items()]
    subprocess.run([sys.executable, "-c", LOOKUP], input=json.dumps(names), text=True, check=True)


def test_the_step_of_a_draft_keeps_its_module():
    step = sys.modules[durable.Draft.__module__]._create_step
    assert step.module == "unanimity._drafts.in_workflow"


async def test_a_released_run_reads_its_values(service):
    run = await service.start_workflow(with_private_names, id="run")
    await run.send("go", None)
    assert [(type(it), it) for it in await run.result()] == [(type(it), it) for it in VALUES]
    assert CALLS == []


async def test_a_released_run_compensates_its_draft(service):
    assert await service.drafts()
    run = await service.start_workflow(with_private_names, id="run")
    await run.cancel()
    with pytest.raises(durable.WorkflowCancelled):
        await run.result()
    assert not await service.drafts()


async def write_sample(folder):
    async with service_in(folder) as service:
        await service.start_workflow(with_private_names, id="run")
        await until(service.drafts)
    for name in FILES:
        with closing(sqlite3.connect(folder / f"{name}.db")) as file:
            pragmas = [
                f"PRAGMA {it} = {file.execute(f'PRAGMA {it}').fetchone()[0]};"
                for it in ("application_id", "user_version")
            ]
            (SAMPLES / f"private-names-{name}.sql").write_text(
                "\n".join([*pragmas, *file.iterdump(), ""])
            )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(write_sample(Path(temporary)))
