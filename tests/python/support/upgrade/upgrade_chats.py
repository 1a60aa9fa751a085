"""A chat about a long document, with embeddings and a growing prompt, for any release."""

from __future__ import annotations

import hashlib
import random
from typing import Any

from unanimity import durable
from upgrade.upgrade_workflows import note


def digest(value: object) -> str:
    """Differs for another type, and for a float that is off by one bit."""
    return hashlib.sha256(repr(value).encode()).hexdigest()


def document_of(id: str) -> str:
    return " Zürich\n".join(map(str, random.Random(id).choices(range(10**9), k=6000)))


def embeddings_of(text: str) -> list[list[float]]:
    """One embedding that needs 64 bits for a number, and one that needs 32."""
    draw = random.Random(text)
    doubles = [draw.gauss(0, 1) for _ in range(384)]
    return [doubles, [round(it * 4096) / 4096 for it in doubles]]


def question_of(id: str, turn: int) -> dict[str, Any]:
    return {"text": f"Question {turn}? " * 100, "vectors": embeddings_of(f"{id} {turn}")}


def expected(id: str, turns: int) -> list[Any]:
    """The result of `chat`, computed without a journal."""
    prompt = document_of(id)
    vectors = embeddings_of(id)
    for turn in range(turns):
        question = question_of(id, turn)
        prompt += question["text"]
        vectors += embeddings_of(digest([prompt, vectors + question["vectors"]]))
    return [prompt, vectors]


@durable.step
async def answer(id: str, prompt: str, vectors: list[list[float]]) -> list[list[float]]:
    note("answers", f"{id} {durable.idempotency_key()}")
    return embeddings_of(digest([prompt, vectors]))


@durable.step
async def archive(prompt: str, vectors: list[list[float]]) -> list[Any]:
    return [prompt, vectors]


@durable.workflow
async def chat(id: str, document: str, vectors: list[list[float]]) -> list[Any]:
    prompt = document
    while question := await durable.receive("question"):
        prompt += question["text"]
        vectors = vectors + await answer(id, prompt, vectors + question["vectors"])
    return await archive(prompt, vectors)
