"""Generates statements with nested expressions, joins, aliases, subqueries and keywords as names.

The tables `t` and `u` have the same column names with different types. Each comparison stays within
one family of columns, so that its result in a reference database is beyond doubt.
"""

from __future__ import annotations

import random
import re
from dataclasses import dataclass, field
from itertools import count

NAMES = ("`from`", "`limit`", "`order`", "value", "day", "end")
FAMILIES = {
    "t": dict(zip(NAMES, "aabbab", strict=True)),
    "u": dict(zip(NAMES, "babaab", strict=True)),
}
Scope = list[tuple[str, str]]

# V is a value and C a condition; S is a subquery, K a column, and O a comparison operator.
VALUES = (
    *("COALESCE(<V>, <V>)", "IFNULL(<V>, <V>)", "NULLIF(<V>, <V>)", "(<V>)", "<S>"),
    *("CASE WHEN <C> THEN <V> ELSE <V> END", "CASE <V> WHEN <V> THEN <V> END"),
)
CONDITIONS = (
    *(
        "<V> <O> <V>",
        "<K> <O> <V>",
        "<V><O><K>",
        "<V> BETWEEN <V> AND <V>",
        "<K> NOT BETWEEN ? AND <V>",
    ),
    *("<V> IN (<V>, <V>)", "<V> NOT IN <S>", "(<K>, 1) <O> (<V>, 1)", "(? IS NULL OR <K> <O> ?)"),
)
CONNECTIVES = ("<C> AND <C>", "(<C> OR <C>)", "NOT (<C>)")


@dataclass
class Grammar:
    """`values` and `conditions` are further productions. Parameters meet only the `families`."""

    chance: random.Random
    kind: str
    families: str
    values: tuple[str, ...]
    conditions: tuple[str, ...] = ()
    _numbers: count[int] = field(default_factory=count)

    def statement(self) -> str:
        """Return a query, or a statement that changes `t`."""
        while not 0 < (text := self._statement()).count("?") < 20:
            pass
        return self.spelled(text)

    def spelled(self, text: str) -> str:
        """Return a statement with the quotes and the functions of the database."""
        if self.kind == "postgres":
            return re.sub(r"\bend\b", "`end`", text).replace("`", '"').replace("IFNULL", "COALESCE")
        return text

    def _statement(self) -> str:
        pick = self.chance.choice
        own = list(FAMILIES["t"].items())
        name, family = pick([it for it in own if it[1] in self.families])
        source, alias, other = self._table()
        both = [(f"t.{it}", of) for it, of in own] + other
        on = f"t.id = {alias}.id"
        join = pick([f"t JOIN {source}", f"{source} JOIN t"]) + f" ON {on}"
        upsert = "ON DUPLICATE KEY UPDATE"
        joined = f"UPDATE {join} SET t.{name} = <V> WHERE <C>"
        if self.kind != "mysql":
            upsert = "ON CONFLICT (id) DO UPDATE SET"
            joined = f"UPDATE t SET {name} = <V> FROM {source} WHERE {on} AND <C>"
        label = pick(NAMES)
        # PostgreSQL has no aliases in HAVING, and an upsert must qualify its columns.
        top, updated = ("MAX(<K>)", both[: len(own)]) if self.kind == "postgres" else ("top", own)
        text, scope = pick(
            [
                ("SELECT id FROM t WHERE <C> ORDER BY id", own),
                (f"SELECT t.id FROM {join} WHERE <C> ORDER BY 1", both),
                (f"SELECT t.id FROM {join} AND <C> ORDER BY COALESCE(<K>, <V>), t.id", both),
                (
                    "SELECT id FROM (SELECT id, MAX(<K>) top FROM t GROUP BY id "
                    f"HAVING {top} <O> ?) g ORDER BY id",
                    own,
                ),
                (
                    f"WITH c (id, {label}) AS (SELECT id, <K> FROM t "
                    "UNION ALL SELECT id, <V> FROM t) "
                    f"SELECT id FROM c WHERE {label} <O> ? ORDER BY id",
                    own,
                ),
                (f"UPDATE t SET {name} = <V> WHERE <C>", own),
                (joined, both),
                ("DELETE FROM t WHERE <C>", own),
                (
                    f"INSERT INTO t ({name}, id) SELECT <V>, {alias}.id + 10 "
                    f"FROM {source} WHERE <C>",
                    other,
                ),
                (
                    f"INSERT INTO t (id, {name}) VALUES (1, ?), (9, ?) {upsert} {name} = <V>",
                    updated,
                ),
            ]
        )
        return self._expand(text, scope, family, 3)

    def _table(self) -> tuple[str, str, Scope]:
        alias, columns = f"x{next(self._numbers)}", list(FAMILIES["u"].items())
        source = self.chance.choice(["u", "u AS", "(SELECT * FROM u)", ""])
        if not source:
            renamed = list(zip(self.chance.sample(NAMES, len(NAMES)), columns, strict=True))
            source = f"(SELECT id, {', '.join(f'{it[0]} AS {new}' for new, it in renamed)} FROM u)"
            columns = [(new, it[1]) for new, it in renamed]
        return f"{source} {alias}", alias, [(f"{alias}.{it}", of) for it, of in columns]

    def _expand(self, text: str, scope: Scope, family: str, depth: int) -> str:
        pick = self.chance.choice

        def part(symbol: re.Match[str]) -> str:
            is_nested = depth > 0 and self.chance.random() < 0.45
            match symbol[1]:
                case "O":
                    return pick(["=", "<>", "<", "<=", ">", ">="])
                case "K":
                    return pick([name for name, of in scope if of == family])
                case "V":
                    form = pick(VALUES + self.values if is_nested else ("?", "<K>"))
                    return self._expand(form, scope, family, depth - 1)
                case "C":
                    form = pick(CONNECTIVES if is_nested else CONDITIONS + self.conditions)
                    return self._expand(form, scope, pick(self.families), depth - 1)
            source, _, inner = self._table()
            inner += [(name.partition(".")[2], of) for name, of in inner]
            form = f"(SELECT COALESCE(MAX(<K>), ?) FROM {source} WHERE <C>)"
            return self._expand(form, inner, family, depth - 1)

        return re.sub("<([VCSKO])>", part, text)
