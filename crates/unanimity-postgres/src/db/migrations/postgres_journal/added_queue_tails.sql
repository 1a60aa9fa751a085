-- Added to the journal, which works without it too. A busy queue appends to workflow_records
-- without updating its row of coordination_transactions. The records beyond the counts in that row
-- are the queue's tail.
--
-- Earlier releases know no tails, so there is none while one of them has a row in
-- journal_instances. Their instance ids lack the digits 7772.

CREATE INDEX idx_journal_instances_older ON journal_instances (instance_id)
    WHERE substr(instance_id, 21, 4) <> '7772';

-- Locks a queue until the commit, checks its epoch, and appends messages. Each of `bodies` is the
-- JSON of a record after its number. `place` is a guess at the location of the queue's row. Returns
-- the number of messages in the inbox, and that location.
CREATE FUNCTION unanimity_journal_append_to_queue(
    queue text, known_epoch int, place tid, times timestamptz[], bodies text[]
) RETURNS text
LANGUAGE plpgsql AS $$
DECLARE
    next_number bigint;
BEGIN
    PERFORM pg_advisory_xact_lock_shared(hashtextextended('unanimity queue tails', 0));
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
    INTO next_number
    WHERE NOT EXISTS (SELECT FROM journal_instances WHERE substr(instance_id, 21, 4) <> '7772');
    IF next_number IS NULL THEN
        RAISE EXCEPTION 'the owner of a queue has changed, or an earlier release has joined'
            USING ERRCODE = 'UJ001';
    END IF;
    FOR i IN 1 .. cardinality(bodies) LOOP
        INSERT INTO workflow_records VALUES (queue, 'message', next_number, times[i],
            '{"record":"message","number":' || next_number || bodies[i]);
        next_number := next_number + 1;
    END LOOP;
    RETURN next_number || ' ' || place;
END $$;

-- The column steps_summary of a queue with its tail counted, or NULL if it has no tail.
CREATE FUNCTION unanimity_journal_count_tail(queue text, summary json) RETURNS json
LANGUAGE plpgsql STABLE AS $$
DECLARE
    run jsonb := summary::jsonb -> 'run';
    batch jsonb;
    inbox jsonb;
BEGIN
    SELECT jsonb_build_object('batches', r.number + 1, 'status', r.body::json -> 'status') INTO batch
    FROM workflow_records r
    WHERE r.run_id = queue AND r.kind = 'history' AND r.number >= (run ->> 'batches')::bigint
    ORDER BY r.number DESC LIMIT 1;
    SELECT jsonb_build_object('messages', r.number + 1) INTO inbox
    FROM workflow_records r
    WHERE r.run_id = queue AND r.kind = 'message' AND r.number >= (run ->> 'messages')::bigint
    ORDER BY r.number DESC LIMIT 1;
    IF batch IS NULL AND inbox IS NULL THEN
        RETURN NULL;
    END IF;
    RETURN jsonb_set(summary::jsonb, '{run}', run || coalesce(batch, '{}') || coalesce(inbox, '{}'));
END $$;

CREATE FUNCTION unanimity_journal_end_tails() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    -- A role without this privilege cannot use queues.
    IF has_table_privilege(to_regclass('workflow_records'), 'SELECT') THEN
        PERFORM pg_advisory_xact_lock(hashtextextended('unanimity queue tails', 0));
        -- A process that was frozen may have adopted a queue before it has joined again.
        UPDATE coordination_transactions SET version = version + 1,
            steps_summary = coalesce(
                unanimity_journal_count_tail(coordination_id, steps_summary), steps_summary),
            owner = CASE WHEN owner = NEW.instance_id THEN 'nobody' ELSE owner END,
            epoch = epoch + (owner = NEW.instance_id)::int
        WHERE CASE WHEN starts_with(coordination_id, 'unanimity.queue/')
                THEN unanimity_journal_count_tail(coordination_id, steps_summary) IS NOT NULL END
            AND coordination_id >= 'unanimity.queue/' AND coordination_id < 'unanimity.queue0';
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER unanimity_older_instance_joins AFTER INSERT ON journal_instances
    FOR EACH ROW WHEN (substr(NEW.instance_id, 21, 4) <> '7772')
    EXECUTE FUNCTION unanimity_journal_end_tails();
