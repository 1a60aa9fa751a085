"""A plain in-memory model of docs/extensions/memory/search-reference.md, and facts to search.

It imports nothing from the package. The terms of each word are written out instead of computed.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from typing import NamedTuple

# Each entry has the words and the pairs under which a text is found.
VOCABULARY = {
    "tea": (["tea"], []),
    "TEA": (["tea"], []),
    "boat": (["boat"], []),
    "the": (["the"], []),
    "Zoë": (["zoe"], []),
    "zoe": (["zoe"], []),
    "Straße": (["strasse"], []),
    "ann@example.com": (["ann", "example", "com"], ["ann@example", "example.com"]),
    "config.yaml": (["config", "yaml"], ["config.yaml"]),
    "3.11": (["3", "11"], ["3.11"]),
    "11.3": (["11", "3"], ["11.3"]),
    "दिल्ली": (["दिल्ली"], []),
    "दाल": (["दाल"], []),
    "Москва": (["москва"], []),
    "قهوة": (["قهوة"], []),
    "東京": (["東", "京"], ["東京"]),
    "京都": (["京", "都"], ["京都"]),
    "東京に住む": (["東", "京", "に", "住", "む"], ["東京", "京に", "に住", "住む"]),
    "茶": (["茶"], []),
    "喝茶": (["喝", "茶"], ["喝茶"]),
}
UNSPACED = {"東京", "京都", "東京に住む", "喝茶"}
SUBJECTS = ["ann", "bob", None]
FILTERS = [
    ({}, lambda metadata: True),
    ({"kind": "a"}, lambda metadata: metadata["kind"] == "a"),
    ({"n": {"$gte": 8}}, lambda metadata: metadata["n"] >= 8),
    ({"kind": "b", "n": {"$lt": 5}}, lambda it: it["kind"] == "b" and it["n"] < 5),
]


class Item(NamedTuple):
    text: str
    metadata: dict
    subject: str | None
    entities: tuple[str, ...]


def random_text(random, length=6):
    return " ".join(random.choices(list(VOCABULARY), k=random.randint(1, length)))


def random_item(random, subject):
    metadata = {"kind": random.choice("ab"), "n": random.randrange(10)}
    entities = tuple(random.sample(["Acme", "Oslo", "Tea", "東京", "Ann"], random.randrange(2)))
    return Item(random_text(random), metadata, subject, entities)


def embed(texts):
    """Few directions, so that there are ties, and lengths that no metric but the cosine ignores."""
    numbers = [zlib.crc32(text.encode()) for text in texts]
    polar = [(1 + number % 7, 0.1 + number // 7 % 40 * 0.07) for number in numbers]
    return [[length * math.cos(angle), length * math.sin(angle)] for length, angle in polar]


def cosine(one, other):
    return (one[0] * other[0] + one[1] * other[1]) / math.hypot(*one) / math.hypot(*other)


def best_first(scores):
    return sorted(scores, key=lambda id: (-round(scores[id], 9), id))


class SearchModel:
    def __init__(self):
        self.items = {}

    def matching(self, accepts, subject=None):
        items = self.items.items()
        return {id for id, it in items if accepts(it.metadata) and subject in (None, it.subject)}

    def similarities(self, query):
        [wanted] = embed([query])
        return {id: cosine(wanted, *embed([item.text])) for id, item in self.items.items()}

    def by_meaning(self, query, among):
        return [id for id in best_first(self.similarities(query)) if id in among]

    def by_words(self, query, among):
        counts, lengths = {}, {}
        for id, item in self.items.items():
            entries = [VOCABULARY[word] for word in item.text.split()]
            counts[id] = Counter(term for words, pairs in entries for term in words + pairs)
            lengths[id] = sum(len(words) for words, _ in entries)
        terms = set()
        for word in query.split():
            words, pairs = VOCABULARY[word]
            terms.update(pairs if word in UNSPACED else words + pairs)
        average, scores = sum(lengths.values()) / len(lengths), Counter()
        for term in terms:
            having = [id for id in counts if term in counts[id]]
            weight = math.log(1 + (len(counts) - len(having) + 0.5) / (len(having) + 0.5))
            for id in among.intersection(having):
                damping = 1.2 * (0.25 + 0.75 * lengths[id] / average)
                scores[id] += weight * counts[id][term] / (counts[id][term] + damping)
        return best_first(scores)

    def hybrid(self, query, among):
        ranks = {}
        for ranking in (self.by_words(query, among), self.by_meaning(query, among)):
            for rank, id in enumerate(ranking, 1):
                ranks.setdefault(id, []).append(rank)
        scores = {
            id: sum(1 / (60 + it) for it in [it for it in own if it <= 50] or [min(own)])
            for id, own in ranks.items()
        }
        return best_first(scores)

    def neighbours(self, results, among):
        entities = {name for id in results for name in self.items[id].entities}
        return {id for id in among - set(results) if entities & set(self.items[id].entities)}
