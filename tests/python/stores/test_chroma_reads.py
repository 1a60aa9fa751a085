"""Chroma updates its metadata and its index separately, which no reader may notice."""

import asyncio

import pytest

from unanimity import stores


@pytest.mark.long("clients")
async def test_reads_succeed_while_records_come_and_go(tmp_path, monkeypatch):
    monkeypatch.setenv("ANONYMIZED_TELEMETRY", "False")
    store = stores.ChromaStore(tmp_path / "chroma", "facts", staging=tmp_path / "staging.db")
    point, keys = {"vector": [1.0, 0.0], "payload": {"by": "ann"}}, [*map(str, range(2))]
    store.write("kept", point)

    def edit():
        for _ in range(150):
            store.write_many(dict.fromkeys(keys, point))
            store._delete_each(keys)

    async def repeat(read):
        while not editing.done():
            assert await read()

    editing = asyncio.create_task(asyncio.to_thread(edit))
    results = await asyncio.gather(
        editing,
        *(repeat(lambda: asyncio.to_thread(store._read_each, ["kept", *keys])) for _ in range(4)),
        repeat(lambda: store.nearest([1, 0], 3, where={"by": "ann"})),
        repeat(lambda: store.nearest([1, 0], 3, among=["kept", *keys])),
        return_exceptions=True,
    )
    await store.close()
    assert not any(results), results
