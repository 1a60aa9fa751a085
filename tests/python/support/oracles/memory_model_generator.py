"""Generates operations on few ids, most of which are valid in the model's current state."""

from __future__ import annotations

from itertools import count
from random import Random
from typing import Any

from oracles.memory_model import Model, document_of, texts
from oracles.memory_model_operations import (
    Call,
    Erase,
    Operation,
    Propose,
    Review,
    Search,
    Together,
    text_of,
)

IDS = [f"fact{number}" for number in range(7)]
DOCUMENTS = ["doc0", "doc1"]
ENTITIES = ["Acme", "acme", "Oslo", "O'Hara", "Tea"]
SUBJECTS = ["ann", "bob"]


class Generator:
    def __init__(self, seed: int | str) -> None:
        self.random = Random(seed)
        # The first numbers are left for the fixed facts of tests.
        self._texts = map(text_of, count(10))

    def operation(self, model: Model, *, may_propose: bool = True) -> Operation:
        pending = [draft.id for draft in model.drafts if draft.state == "pending"]
        applied = [draft.id for draft in model.drafts if draft.state == "applied"]
        methods = ["approve", "reject", *["revert"] * may_propose]
        kind = self._weighted(
            call=20,
            together=6,
            erase=1.5,
            propose=5 * may_propose,
            approve=5 * len(pending),
            reject=0.5 * len(pending),
            invert=2.5 * bool(applied) * may_propose,
            review=bool(model.drafts),
        )
        match kind:
            case "call":
                return self._call(model)
            case "together":
                return Together(self._calls(model, self.random.randint(2, 3)))
            case "erase":
                return Erase(self.random.choice(SUBJECTS))
            case "propose":
                sizes = self.random.choices([1, 1, 2], k=self.random.randint(1, 3))
                return Propose([self._calls(model, size) for size in sizes])
            case "approve" | "reject":
                return Review(kind, self.random.choice(pending))
            case "invert":
                return Review("revert", self._recent(applied))
        return Review(self.random.choice(methods), self.random.choice(model.drafts).id)

    def search(self, model: Model) -> Search:
        choice = self.random.choice
        filters = choice([{}, {}, {"subject": choice(SUBJECTS)}, {"where": {"rank": 1}}])
        ids = {choice(IDS), *(model.changes[-1].keys if model.changes else ())}
        return Search(sorted(ids), choice(ENTITIES), choice([1, 2, 3]), choice([1, 2]), filters)

    def _calls(self, model: Model, size: int) -> list[Call]:
        calls = [self._call(model) for _ in range(size)]
        if self.random.random() < 0.3:
            calls.insert(self.random.randint(0, size), Call("get", self.random.choice(IDS)))
        return calls

    def _call(self, model: Model) -> Call:
        stored, free = sorted(model.facts), [id for id in IDS if id not in model.facts]
        kind = self._weighted(
            remember=0.3 + 1.5 * len(free),
            put=2,
            put_document=2,
            revert=4 * bool(model.changes),
            **dict.fromkeys(("revise", "link", "derive", "forget"), min(2.5, len(stored) / 2)),
        )
        id = self._mostly(stored)
        match kind:
            case "remember" | "put":
                id = self._mostly(free if kind == "remember" else IDS)
                fields = self._content(model, id) | self._links() | {"subject": self._subject()}
                if stored and self.random.random() < 0.6:
                    fields["derived_from"] = self._sources(model)
                return Call(kind, id, fields)
            case "put_document":
                source = self.random.choice(DOCUMENTS)
                chunks = [*sorted(texts(model.facts, source))[:2], next(self._texts)]
                chunks = [text for text in chunks if self.random.random() < 0.7]
                return Call(kind, source, {"chunks": chunks, "subject": self._subject()})
            case "revert":
                return Call(kind, self._recent([change.id for change in model.changes]))
            case "revise":
                id = self._mostly([id for id in stored if id in IDS])
                return Call(kind, id, self._some(self._content(model, id)))
            case "link":
                return Call("revise", id, self._some(self._links()))
            case "derive":
                return Call("revise", id, {"derived_from": self._sources(model)})
        sources = [it for id in stored for it in model.facts[id].derived_from if it in stored]
        return Call("forget", self._mostly(stored + sources * 3))

    def _content(self, model: Model, id: str) -> dict[str, Any]:
        is_same = id in model.facts and self.random.random() < 0.15
        text = model.facts[id].text if is_same else next(self._texts)
        return {"text": text, "metadata": {"rank": self.random.randrange(2)}}

    def _links(self) -> dict[str, Any]:
        choice = self.random.choice
        names = ["knows", "is in"][: choice([0, 0, 1, 2])]
        return {
            "entities": tuple(self.random.sample(ENTITIES, choice([0, 1, 2]))),
            "relations": tuple((choice(ENTITIES), name, choice(ENTITIES)) for name in names),
        }

    def _sources(self, model: Model) -> tuple[str, ...]:
        names = sorted({*model.facts, *map(document_of, model.facts)})
        return tuple(dict.fromkeys(self._mostly(names) for _ in range(self.random.randint(1, 2))))

    def _subject(self) -> str | None:
        return self.random.choice([*SUBJECTS, None, None])

    def _some(self, fields: dict[str, Any]) -> dict[str, Any]:
        return dict(self.random.sample(list(fields.items()), self.random.randint(1, len(fields))))

    def _mostly(self, ids: list[str]) -> str:
        return self.random.choice(ids if ids and self.random.random() < 0.93 else IDS)

    def _recent(self, ids: list[str]) -> str:
        return self.random.choice(ids[-self.random.choice([1, 3, 5, len(ids)]) :])

    def _weighted(self, **weights: float) -> str:
        return self.random.choices(list(weights), list(weights.values()))[0]
