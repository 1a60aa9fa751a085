"""Recognizes the package's tables, which other parts of an erasure cover.

Invariant: a name alone proves nothing. A table is ours only if it also has the columns that we
created it with, and any other table is searched.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

Tables = Mapping[tuple[str, ...], Collection[str]]
"""The columns of each table. Its name is preceded by its schema, unless that is the default."""

# Columns that each table has had since its first release. Dialects may differ in the others.
_JOURNAL = {
    "coordination_transactions": "coordination_id coordination_type participating_stores state",
    "coordination_operations": "operation_id coordination_id store_name operation_data",
    "coordination_records": "coordination_id version epoch kind body",
    "coordination_events": "global_position stream_id version event_type coordination_id",
    "coordination_event_counter": "last_position",
    "coordination_event_snapshots": "stream_id version state taken_at",
    "coordination_projections": "store_name position generation parked_position",
    "workflow_records": "run_id kind number recorded_at body",
    "workflow_runs": "run_id workflow state created_at wake_at",
    "workflow_labels": "run_id name value created_at",
    "bus_events": "position event_id stream kind body published_at",
    "bus_parked": "group_id event_id position stream kind body",
}
_OF_STORES = {
    "unanimity_applied": "transaction_id cluster_id store_name applied_at",
    "unanimity_barrier": "cluster_id store_name coordination_id operation_id work",
    "unanimity_decisions": "cluster_id coordination_id decision store_name",
    "unanimity_fencing_tickets": "resource mode holder",
    "unanimity_fencing_tokens": "resource mode token",
    "unanimity_gids": "gid coordination_id",
    "unanimity_xids": "xid coordination_id",
    "unanimity_outbox_claims": "position owner",
    "unanimity_prepared": "fenced prepared_at",
    "unanimity_projections": "name journal position",
    "unanimity_settings": "name value",
    "unanimity_staged": "transaction_id cluster_id store_name statements",
    "memory_erasures": "digest mark erased_at",
}
# An erasure covers these only in the default schema of a store.
_IN_DEFAULT_SCHEMA = {
    "unanimity_outbox": "position id participating_stores operations refused",
    "unanimity_drafts": "id format state created_at",
    "unanimity_draft_parts": "draft position names content",
}
# It covers these only next to the first table.
_OF_CONVERSATIONS = {
    "memory_checkpoints": "thread namespace id parent kind content",
    "memory_checkpoint_values": "thread namespace channel version kind content",
    "memory_checkpoint_writes": "thread namespace checkpoint task channel kind content",
    "memory_checkpoint_owners": "thread owner",
}
# The suffixes of the tables that accompany a table of facts. Its log of changes is searched.
_COMPANIONS = {
    "embedding_tables": "location",
    "erasures": "id digest",
    "links": "id position kind name detail target subject",
    "models": "place name generation",
    "owners": "id owner until",
    "terms": "term number count words",
    "words": "number id row_id words",
}
_STAGING_SCHEMA = "unanimity_staging_"
_STAGING = {
    "held": "key holder",
    "transactions": "id state changes changed_at",
    "steps": "transaction_id operation_id work is_done changes",
    "fences": "resource mode token",
}
_VECTORS = "memory_vectors"


def to_search(
    tables: Tables, cleaned: Collection[str], *, is_first: bool
) -> dict[tuple[str, ...], list[str]]:
    """Return the tables that are not known to be ours, with the columns that can name a person.

    `cleaned` has the tables from which the erasure has deleted the person's ids. `is_first` tells
    whether the database has the first table of its keys.
    """

    def has(table: tuple[str, ...], columns: str | None) -> bool:
        return columns is not None and {*columns.split()} <= {*tables.get(table, ())}

    def is_embeddings(table: tuple[str, ...]) -> bool:
        return table[-1].startswith(_VECTORS) and {*tables.get(table, ())} == {"id", "embedding"}

    def is_ours(table: tuple[str, ...]) -> bool:
        schema, name = table[:-1], table[-1]
        known = dict(_OF_STORES)
        if not schema:
            known |= _IN_DEFAULT_SCHEMA | (_OF_CONVERSATIONS if is_first else {})
            if name in cleaned and is_embeddings(table):
                return True
            logged = name.removesuffix("_changes")
            if logged != name and logged in cleaned and is_embeddings((logged,)):
                return {*tables[table]} == {"number", "id"}
        elif schema[0].startswith(_STAGING_SCHEMA):
            known |= _STAGING
        if has((*schema, "coordination_transactions"), _JOURNAL["coordination_transactions"]):
            known |= _JOURNAL
        for suffix, columns in _COMPANIONS.items():
            if name.startswith("unanimity_") and name.endswith(f"_{suffix}"):
                known.setdefault(name, columns)
        return has(table, known.get(name))

    return {
        table: ["id"] if is_embeddings(table) else [*columns]
        for table, columns in tables.items()
        if not is_ours(table)
    }
