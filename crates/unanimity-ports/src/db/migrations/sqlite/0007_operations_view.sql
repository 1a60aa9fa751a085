-- Since version 7: `coordination_operations` becomes a view with the same columns. As a table
-- it has three B-trees ordered by id, so that a random id changes a different page in each. This step
-- is applied by an operator's command. It rewrites no row.

-- Without this setting, the views of users would follow the table to its new name.
PRAGMA legacy_alter_table = ON;
ALTER TABLE coordination_operations RENAME TO earlier_operations;
PRAGMA legacy_alter_table = OFF;

-- A JSON array with the columns of each operation, in the order of `operations`. NULL if the
-- operations are in `earlier_operations`.
ALTER TABLE coordination_transactions ADD COLUMN operation_rows TEXT;

CREATE VIEW coordination_operations AS
SELECT CAST(json_extract(o.value, '$[0]') AS TEXT) AS operation_id,
       t.coordination_id,
       CAST(json_extract(o.value, '$[1]') AS TEXT) AS store_name,
       CAST(json_extract(o.value, '$[2]') AS TEXT) AS operation_type,
       json_extract(t.operations, '$[' || o.key || ']') AS operation_data,
       CAST(o.key AS INTEGER) AS sequence_number,
       json_extract(o.value, '$[3]') AS state,
       CAST(json_extract(o.value, '$[4]') AS INTEGER) AS retry_count,
       CAST(json_extract(o.value, '$[5]') AS INTEGER) AS max_retries,
       json_extract(o.value, '$[6]') AS error_message,
       t.created_at,
       json_extract(o.value, '$[7]') AS executed_at,
       json_extract(o.value, '$[8]') AS completed_at
FROM coordination_transactions t, json_each(t.operation_rows) o
UNION ALL
SELECT e.* FROM earlier_operations e JOIN coordination_transactions t USING (coordination_id)
WHERE t.operation_rows IS NULL;
