-- The journal, version 3, which no earlier generation can open. It follows version 1 or 2 once all
-- of their processes have stopped, and changes no coordination.

-- No process can register between this check and the constraint below. One that is frozen still
-- holds its lock, and one behind a pooler dates its heartbeats ahead.
SET LOCAL client_min_messages = warning;
LOCK TABLE journal_instances;
DO $$
DECLARE
    live text;
BEGIN
    SELECT split_part(i.process, ' ', 1) INTO live FROM journal_instances i
    WHERE i.heartbeat_at > clock_timestamp() OR EXISTS (
        SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database
        WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1
            AND d.datname = current_database()
            AND l.classid = ((i.lock_key >> 32) & 4294967295)::oid
            AND l.objid = (i.lock_key & 4294967295)::oid);
    IF FOUND THEN
        RAISE EXCEPTION 'an older release of unanimity (process %) is using this journal; stop all '
            'of its processes, then try again. See docs/operate/upgrade.md', live
            USING ERRCODE = 'UJ003';
    END IF;
END $$;

-- An older process that has just checked the version fails here. The letter is its generation.
DELETE FROM journal_instances;
ALTER TABLE journal_instances
    DROP CONSTRAINT IF EXISTS this_journal_needs_an_upgrade_of_unanimity,
    ADD CONSTRAINT this_journal_needs_an_upgrade_of_unanimity
        CHECK (instance_id !~ '^[0-9a-f]{24}[0123456789abcdefghi][0-9a-f]{7}$');

-- Version 2 meant that the tables of runs have every run.
INSERT INTO journal_meta SELECT 'runs', 'indexed' FROM unanimity_journal_schema WHERE version = 2
ON CONFLICT DO NOTHING;
UPDATE unanimity_journal_schema SET version = 3;

-- These served the releases that ran next to each other. The search_path may have other journals.
DO $$
DECLARE
    own text := (SELECT relnamespace::regnamespace FROM pg_class
        WHERE oid = 'journal_instances'::regclass);
BEGIN
    DROP TRIGGER IF EXISTS unanimity_older_instance_joins ON journal_instances;
    EXECUTE format('DROP INDEX IF EXISTS %s.idx_journal_instances_older', own);
    EXECUTE format('DROP FUNCTION IF EXISTS %1$s.unanimity_journal_end_tails, '
        '%1$s.unanimity_journal_count_tail', own);
    -- The bytes of numpy arrays, to which the JSON of a coordination refers. In its JSON they would
    -- take a third more. Even a needless ALTER TABLE would wait for every reader.
    IF NOT EXISTS (SELECT FROM pg_attribute
            WHERE attrelid = 'coordination_transactions'::regclass AND attname = 'bytes') THEN
        ALTER TABLE coordination_transactions ADD COLUMN bytes BYTEA;
    END IF;
    -- The key of a note may have the name of a store.
    ALTER TABLE journal_meta ALTER COLUMN key TYPE text;
END $$;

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

-- A busy queue appends to workflow_records without updating its row of coordination_transactions.
-- The records beyond the counts in that row are the queue's tail.
--
-- Locks a queue until the commit, checks its epoch, and appends messages. Each of `bodies` is the
-- JSON of a record after its number. `place` is a guess at the location of the queue's row. Returns
-- the number of messages in the inbox, and that location.
CREATE OR REPLACE FUNCTION unanimity_journal_append_to_queue(
    queue text, known_epoch int, place tid, times timestamptz[], bodies text[]
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    next_number bigint;
BEGIN
    -- Avoid the index, which leads to every version of the row that an old snapshot keeps.
    SELECT t.ctid, t.steps_summary -> 'run' ->> 'messages' INTO place, next_number
    FROM coordination_transactions t
    WHERE t.ctid = place AND t.coordination_id || '' = queue AND t.epoch = known_epoch
    FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        SELECT t.ctid, t.steps_summary -> 'run' ->> 'messages' INTO place, next_number
        FROM coordination_transactions t
        WHERE t.coordination_id = queue AND t.epoch = known_epoch
        FOR NO KEY UPDATE;
    END IF;
    -- This statement sees everything that the previous holder of the lock has committed.
    SELECT coalesce((
        SELECT r.number + 1 FROM workflow_records r
        WHERE r.run_id = queue AND r.kind = 'message' AND r.number >= next_number
        ORDER BY r.number DESC LIMIT 1), next_number)
    INTO next_number;
    IF next_number IS NULL THEN
        RAISE EXCEPTION 'the owner of a queue has changed' USING ERRCODE = 'UJ001';
    END IF;
    FOR i IN 1 .. cardinality(bodies) LOOP
        INSERT INTO workflow_records VALUES (queue, 'message', next_number, times[i],
            '{"record":"message","number":' || next_number || bodies[i]);
        next_number := next_number + 1;
    END LOOP;
    RETURN next_number || ' ' || place;
END $$;
