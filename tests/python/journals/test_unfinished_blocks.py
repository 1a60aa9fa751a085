"""The protected blocks that releases 0.3.0 to 0.5.0 have left are exported, and never restored."""

import asyncio
import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from suite import SUPPORT
from unanimity import (
    CoordinationRequest,
    CoordinationService,
    CoordinationType,
    FileStore,
    InProcessEventBus,
    InvalidRequest,
    MemoryStore,
    Outcome,
    SqliteStore,
    durable,
)
from unanimity.cli import main
from waiting import PATIENCE, until

PUT = {"store": "files", "type": "put", "key": "note", "value": "new"}
running = []


@pytest.fixture(autouse=True)
async def journal(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("rows.db")) as own:
        own.executescript("CREATE TABLE facts (id TEXT PRIMARY KEY, subject TEXT)")
    async with opened() as service, service.transaction("earlier") as tx:
        tx.on("files").put("note", "torn")


@durable.step
async def write_in_step() -> None:
    async with running[-1].transaction() as tx:
        tx.on("files").put("of step", "new")


@durable.workflow
async def child() -> None:
    async with durable.transaction() as tx:
        tx.on("files").put(durable.run_id().replace("/", "-"), "new")
    await write_in_step()


@durable.workflow
async def parent() -> None:
    await durable.receive("go")
    await child()


def opened(journal="shop.db"):
    rows = SqliteStore("rows.db", serves_outbox=True, last_resource="auto")
    stores = {"files": FileStore("files"), "rows": rows, "other": MemoryStore("other")}
    running[:] = [
        CoordinationService(
            stores, event_bus=InProcessEventBus(), journal=journal, workflows=[parent, child]
        )
    ]
    return running[0]


def leave(sample="block-1-parts"):
    Path("shop.db-saved").mkdir()
    for file in (SUPPORT / "samples" / sample).iterdir():
        shutil.copy(file, "shop.db-log" if file.suffix == ".open" else "shop.db-saved")


def export(journal="shop.db"):
    [folder] = Path.cwd().glob(f"{journal}-export-*")
    return folder


def contents(folder):
    files = (it for it in folder.rglob("*") if it.is_file())
    return {it.relative_to(folder).as_posix(): it.read_bytes() for it in files}


def request(*operations, kind=CoordinationType.TWO_PHASE_COMMIT, id="new"):
    stores = list(dict.fromkeys(it["store"] for it in operations))
    return CoordinationRequest(id, kind, stores, list(operations))


async def test_each_kind_of_part_is_exported_in_an_ordinary_form():
    leave()
    async with opened():
        found = contents(export())
    assert json.loads(found.pop("block.json"))["stores"] == ["files", "rows", "points", "notes"]
    assert json.loads(found.pop("requests.jsonl"))["request"] == "inside"
    assert {name: it.decode() for name, it in found.items()} == {
        "1-files/ann/tea.txt": "likes tea",
        "1-files/ann/deep/empty": "",
        "2-rows.jsonl": '{"id": "ann", "body": "thé"}\n{"id": "bob", "body": {"hex": "00ff"}}\n',
        "3-points.jsonl": (
            '{"key": "1", "value": {"payload": {"by": "ann"}, "vector": [1.0, 2.5]}}\n'
        ),
        "4-notes.jsonl": '{"key": "ann/a", "value": {"cups":2}}\n',
    }
    assert not contents(Path("shop.db-saved"))


@pytest.mark.parametrize("sample", ["block-1", "block-1-facts"])
async def test_a_block_is_exported_once_and_nothing_is_restored(sample):
    leave(sample)
    async with opened() as first, opened() as second:
        await asyncio.gather(first.recover(), second.recover())
    found = contents(export())
    assert found["1-files/note"] == b"saved" and Path("files/note").read_text() == "torn"
    async with opened() as service:
        assert not (await service.coordinate_transaction(request(PUT))).success
    assert contents(export()) == found
    shutil.rmtree(export())
    async with opened() as service:
        assert not await service.stuck() and not list(Path.cwd().glob("*-export-*"))


@pytest.mark.parametrize("kind", CoordinationType)
async def test_new_changes_are_rejected_until_the_export_is_deleted(kind):
    operation = {**PUT, "compensation": {"type": "delete", "key": "note"}}
    if kind is CoordinationType.EVENT_SOURCING:
        operation = {"store": "files", "type": "noted", "stream": "ann", "data": {}}
    elif kind in (CoordinationType.TWO_PHASE_COMMIT, CoordinationType.EVENTUAL_CONSISTENCY):
        operation = PUT
    leave()
    async with opened() as service:
        result = await service.coordinate_transaction(request(operation, kind=kind))
        assert (result.outcome, result.code) == (Outcome.REFUSED, "store.paused")
        assert str(export()) in result.error_message
        assert not (await service.describe("new")).has_begun
        shutil.rmtree(export())
        result = await service.coordinate_transaction(request(operation, kind=kind))
        assert result.code != "store.paused"
        assert result.success or kind not in (kind.TWO_PHASE_COMMIT, kind.SAGA_ORCHESTRATION)


async def test_reads_repeats_and_other_stores_are_not_rejected():
    leave()
    async with opened() as service:
        async with service.transaction("earlier") as tx:
            tx.on("files").put("note", "torn")
        async with service.transaction() as tx:
            tx.add("files", "check", key="note", value="torn")
            tx.on("other").put("note", await service.stores["files"].get_text("note"))
        query = {"store": "rows", "type": "execute", "statement": "SELECT * FROM facts"}
        assert (await service.coordinate_transaction(request(query))).success


async def test_an_enlisted_connection_is_rolled_back():
    leave()
    async with opened() as service:
        with closing(sqlite3.connect("rows.db")) as own:
            with pytest.raises(InvalidRequest, match="did not finish"):
                async with service.transaction() as tx:
                    await tx.enlist(own)
                    own.execute("INSERT INTO facts VALUES ('tea', 'ann')")
            assert not own.execute("SELECT * FROM facts").fetchall()


async def test_a_request_stays_in_its_outbox():
    leave()
    async with opened() as service:
        rows = service.stores["rows"]
        with closing(sqlite3.connect("rows.db")) as own:
            own.execute("BEGIN")
            async with rows.after_commit(own) as later:
                later.add(**PUT)
            own.commit()
        await until(lambda: rows.fetch("SELECT 1 FROM unanimity_outbox WHERE refused > ''"))
        assert Path("files/note").read_text() == "torn"
        shutil.rmtree(export())
        assert (await service.wait_for(later.coordination_id, PATIENCE)).success


async def test_an_open_run_finishes_and_a_new_one_waits():
    async with opened() as service:
        earlier = await service.start_workflow(parent)
    leave()
    async with opened() as service:
        await service.send(earlier.id, "go")
        assert (await service.wait_for(earlier.id, PATIENCE)).success
        later = await service.start_workflow(child)
        await until(lambda: service._refusals.report()["latest"])
        assert not Path("files", later.id).exists()
        shutil.rmtree(export())
        assert (await service.wait_for(later.id, PATIENCE)).success


@pytest.mark.parametrize("damaged", ["copy", "open"])
async def test_a_damaged_file_loses_nothing_else(damaged):
    leave("block-1")
    [path] = Path.cwd().glob(f"shop.db-*/*.{damaged}")
    path.write_bytes(content := path.read_bytes() + b"!")
    async with opened() as service:
        assert (await service.coordinate_transaction(request(PUT))).code == "store.paused"
    assert (content if damaged == "copy" else b"saved") in contents(export()).values()


@pytest.mark.parametrize("method", ["rename", "unlink"])
async def test_an_interrupted_export_is_finished_by_the_next_start(method, monkeypatch):
    def fail(*_, **__):
        raise OSError("the disk is full")

    leave("block-1")
    with monkeypatch.context() as patch:
        patch.setattr(Path, method, fail)
        async with opened() as service:
            assert (await service.coordinate_transaction(request(PUT))).code == "store.paused"
    async with opened():
        assert contents(export())["1-files/note"] == b"saved"
    assert not list(Path("shop.db-log").glob("*.open"))


async def test_stuck_doctor_and_move_name_the_folder(capsys):
    leave()
    assert main(["doctor", "--journal", "shop.db"]) == 1
    before = capsys.readouterr().out
    async with opened() as service:
        [item] = await service.stuck()
    assert str(export()) in item.why and str(export()) in before
    assert "deleting that folder ends the refusal" in item.next_step
    for words in (
        "stuck --journal shop.db",
        "doctor --journal shop.db",
        "move shop.db postgresql://x",
    ):
        assert main(words.split()) == 1
        assert item.next_step in "".join(capsys.readouterr())


@pytest.mark.parametrize("sample", ["block-1", "block-1-parts"])
async def test_an_erasure_deletes_and_lists_the_export_and_the_replaced_data(sample):
    with closing(sqlite3.connect("rows.db")) as own:
        own.executescript("INSERT INTO facts VALUES ('tea', 'ann')")
    leave(sample)
    async with opened() as service:
        receipt = await service.erase("ann", keys={"rows": "facts.id"})
        assert not await service.stores["rows"].fetch("SELECT * FROM facts")
    kept = [export(), *Path.cwd().glob("shop.db-saved/*")]
    assert len(kept) == 1 + (sample == "block-1")
    assert all(str(it) in " ".join(receipt.left) for it in kept)


@pytest.mark.parametrize("is_exported", [False, True])
async def test_a_backup_keeps_the_block(is_exported):
    leave("block-1")
    if is_exported:
        async with opened():
            pass
    assert main(["backup", "monday.db", "--journal", "shop.db"]) == 0
    assert main(["restore", "monday.db", "--journal", "new.db"]) == 0
    async with opened("new.db") as service:
        assert (await service.coordinate_transaction(request(PUT))).code == "store.paused"
    assert contents(export("new.db"))["1-files/note"] == b"saved"
    assert list(contents(Path("new.db-saved"))) == ["unanimity.restore-1.replaced"]
