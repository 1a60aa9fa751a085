"""Nearest-neighbor search in a PostgreSQL table, using the pgvector extension.

pgvector's indexes are approximate: they scan a limited number of rows, and conditions filter those
afterward. Invariant: a search returns fewer rows than its limit only if there are no more matching
rows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Literal

from ..._exceptions import ConfigError
from ..vectors import Match

Distance = Literal["cosine", "l2", "l1", "inner_product"]
_OPERATORS = {"cosine": "<=>", "l2": "<->", "l1": "<+>", "inner_product": "<#>"}

# These settings let an index scan as many rows as the limit requires, and keep scanning while
# conditions filter rows out. They last only for the query's transaction. Selecting from
# `pg_settings` skips settings that the server's pgvector version lacks. The search references this
# row, which forces it to be evaluated first.
_WITH_SETTINGS = """WITH unanimity_settings AS MATERIALIZED (
    SELECT count(set_config(name, CASE name
        WHEN 'hnsw.ef_search' THEN least(greatest(setting::int, $2), 1000)::text
        ELSE 'relaxed_order' END, true)) AS changed
    FROM pg_settings
    WHERE name IN ('hnsw.ef_search', 'hnsw.iterative_scan', 'ivfflat.iterative_scan'))
SELECT found.* FROM unanimity_settings, LATERAL ({search}) AS found
ORDER BY unanimity_distance"""
# A view may read an indexed table, and a partition may have its own index.
_MAY_BE_APPROXIMATE = """SELECT relkind NOT IN ('r', 'm') OR relhassubclass OR EXISTS (
        SELECT FROM pg_index JOIN pg_class AS index ON index.oid = indexrelid
        JOIN pg_am ON pg_am.oid = index.relam
        WHERE indrelid = pg_class.oid AND amname NOT IN ('btree', 'hash', 'gist', 'gin', 'brin')
    ) AS may_be FROM pg_class WHERE oid = to_regclass($1)"""


async def nearest_rows(
    fetch: Callable[[str, list[Any]], Awaitable[list[dict[str, Any]]]],
    table: str,
    vector: Any,
    limit: int,
    where: Mapping[str, Any],
    key: str,
    column: str,
    distance: Distance,
    *,
    cast: str = "",
    condition: str = "",
    has_payload: bool = True,
) -> list[Match]:
    """Return the rows that are nearest to a vector, without their vector column.

    `cast` is the type used in an expression index, and `condition` is the predicate of a partial
    index. Without `has_payload`, only the keys are read.
    """
    if distance not in _OPERATORS:
        raise ConfigError(f"distance must be one of {', '.join(_OPERATORS)}, got {distance!r}")
    parameters: list[Any] = [vector, limit]
    conditions = [f"{_quoted(column)} IS NOT NULL", *([condition] if condition else [])]
    for name, value in where.items():
        parameters.append(value)
        is_one = not isinstance(value, (list, tuple, set))
        form = "{} = ${}" if is_one else "{} = ANY(${})"
        conditions.append(form.format(_quoted(name), len(parameters)))
    name = _quoted(*table.split("."))
    columns = "*" if has_payload else _quoted(key)
    measured = f"{_quoted(column)}{cast} {_OPERATORS[distance]} $1{cast}"

    def search(order: str, more: str = "") -> str:
        return (
            f"SELECT {columns}, {measured} AS unanimity_distance FROM {name} "
            f"WHERE {' AND '.join(conditions)}{more} ORDER BY {order} LIMIT $2"
        )

    by_index = search(measured, " AND unanimity_settings.changed >= 0")
    rows = await fetch(_WITH_SETTINGS.format(search=by_index), parameters)
    if len(rows) < limit:
        [kind] = await fetch(_MAY_BE_APPROXIMATE, [name])
        if kind["may_be"]:
            # No index matches this expression, so the server does an exact scan.
            rows = await fetch(search(f"({measured}) + 0"), parameters)
    hidden = (column, "unanimity_distance")
    return [
        Match(
            str(row[key]),
            float(row["unanimity_distance"]),
            {name: value for name, value in row.items() if name not in hidden},
        )
        for row in rows
    ]


def _quoted(*names: str) -> str:
    return ".".join('"{}"'.format(name.replace('"', '""')) for name in names)
