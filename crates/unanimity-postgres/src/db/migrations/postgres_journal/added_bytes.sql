-- Added to version 1 of the journal, which works without it too: the bytes of numpy arrays, to
-- which the JSON of a coordination refers. In its JSON they would take a third more.

ALTER TABLE coordination_transactions ADD COLUMN IF NOT EXISTS bytes BYTEA;

CREATE OR REPLACE FUNCTION unanimity_journal_write_bytes(b_id text[], b_bytes bytea[]) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    written bigint;
BEGIN
    UPDATE coordination_transactions t SET bytes = b.content
    FROM unnest(b_id, b_bytes) AS b(id, content) WHERE t.coordination_id = b.id;
    GET DIAGNOSTICS written = ROW_COUNT;
    IF written <> cardinality(b_id) THEN
        RAISE EXCEPTION 'a coordination is missing to which bytes belong' USING ERRCODE = 'UJ001';
    END IF;
END $$;
