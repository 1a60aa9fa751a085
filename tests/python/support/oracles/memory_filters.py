"""What `recall(where=...)` finds, as one table that holds for every store of a memory."""

from __future__ import annotations

from typing import Any

from unanimity.memory import Memory

FACTS: dict[str, dict[str, Any]] = {
    "empty": {},
    "false": {"v": False},
    "float": {"v": 1.0},
    "half": {"v": 0.1},
    "int": {"v": 1},
    "list": {"v": ["a", "b"]},
    "long": {"v": "a", "w": "b"},
    "named": {"subject": "ann", "ü.x": 1, 'quo"te': 1, "$eq": 1, "big": 1 << 60},
    "nested": {"v": {"a": 1, "b": [None]}},
    "none": {"v": None},
    "one": {"v": "1"},
    "text": {"v": "a"},
    "true": {"v": True},
}
"""Metadata by the ids of their facts."""

WHERE: list[tuple[dict[str, Any], str]] = [
    ({}, " ".join(FACTS)),
    ({"v": 1}, "float int"),
    ({"v": 1.0}, "float int"),
    ({"v": True}, "true"),
    ({"v": False}, "false"),
    ({"v": 0}, ""),
    ({"v": 0.1}, "half"),
    ({"v": "1"}, "one"),
    ({"v": "a"}, "long text"),
    ({"v": "A"}, ""),
    ({"v": "a", "w": "b"}, "long"),
    ({"v": "a", "w": None}, "text"),
    ({"v": None}, "empty named none"),
    ({"v": ["a", "b"]}, "list"),
    ({"v": ("a", "b")}, "list"),
    ({"v": ["a"]}, ""),
    ({"v": ["b", "a"]}, ""),
    ({"v": []}, ""),
    ({"v": {"b": [None], "a": 1}}, "nested"),
    ({"v": {"a": 1}}, ""),
    ({"v": {}}, ""),
    ({"subject": "ann"}, "named"),
    ({"subject": "bob"}, ""),
    ({"ü.x": 1}, "named"),
    ({'quo"te': 1}, "named"),
    ({"$eq": 1}, "named"),
    ({"big": 1 << 60}, "named"),
    ({"big": (1 << 60) + 1}, ""),
    ({"v": {"$gte": 1}}, "float int"),
    ({"v": {"$gt": 0.1}}, "float int"),
    ({"v": {"$gte": 0.1, "$lt": 1}}, "half"),
    ({"v": {"$lte": 0.1}}, "half"),
    ({"v": {"$gt": 1}}, ""),
    ({"v": {"$gt": "1"}}, "long text"),
    ({"v": {"$lte": "1"}}, "one"),
    ({"v": {"$eq": "a"}, "w": {"$ne": "b"}}, "text"),
    ({"v": {"$ne": 1}}, "empty false half list long named nested none one text true"),
    ({"v": {"$in": [1, "a", ["a", "b"]]}}, "float int list long text"),
    ({"v": {"$in": [None, True]}}, "empty named none true"),
    ({"v": {"$in": []}}, ""),
    ({"v": {"$in": [*range(1, 300)]}}, "float int"),
    ({"v": {"$nin": [1, "a", None, True, False]}}, "half list nested one"),
    ({"big": {"$gte": 1 << 60}}, "named"),
    ({"ü.x": {"$lte": 1}}, "named"),
    ({"v": {"$eq": {"$ref": "a"}}}, ""),
]
"""Values that are asked for, and the ids that are found."""


async def check_filters(memory: Memory) -> None:
    """Ask a new memory for everything in the table, with an embedding and without."""
    for id, metadata in FACTS.items():
        await memory.remember(id, id, [1, 0.5], metadata, subject="bob" if id == "int" else None)
    for where, expected in WHERE:
        ids = expected.split()
        assert [fact.id for fact in await memory.recall(where=where, limit=99)] == ids, where
        near = await memory.recall([1, 0.5], where=where, limit=99)
        assert sorted(fact.id for fact in near) == ids, where
        assert [fact.id for fact in await memory.recall(where=where, limit=2)] == ids[:2], where
        few = {fact.id for fact in await memory.recall([1, 0.5], where=where, limit=2)}
        assert len(few) == min(2, len(ids)) and few <= set(ids), where
    assert [fact.id for fact in await memory.recall([1, 0.5], where={"v": 1}, subject="bob")] == [
        "int"
    ]
    assert (await memory.get("nested")).metadata == FACTS["nested"]  # type: ignore[union-attr]
