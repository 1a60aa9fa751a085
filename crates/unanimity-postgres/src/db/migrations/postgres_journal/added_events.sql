-- Added to version 1 of the journal, which works without it too: streams of events, and how far
-- each store's projection of them is. Nothing that is there is changed, so nobody is kept waiting.
--
-- Requests append their events one after the other, under the lock of coordination_event_counter,
-- which is held until the commit. So positions become visible in their order, and who has read the
-- events up to a position has missed none of them. The lock is taken when everything else of the
-- transaction is written.

-- Whoever owns the other tables owns these too, so that rights are granted in one place.
DO $owner$ DECLARE
    v_owner oid := (SELECT relowner FROM pg_class WHERE oid = to_regclass('journal_meta'));
BEGIN
    IF NOT pg_has_role(v_owner, 'USAGE') THEN
        RAISE insufficient_privilege
            USING MESSAGE = format('the journal belongs to ''%s''', pg_get_userbyid(v_owner));
    END IF;
END $owner$;

-- Events are never removed, also when the coordination that appended them is.
CREATE TABLE coordination_events (
    global_position BIGINT PRIMARY KEY,
    stream_id VARCHAR(128) COLLATE "C" NOT NULL,
    version BIGINT NOT NULL,
    event_type VARCHAR(128) COLLATE "C" NOT NULL,
    data JSON NOT NULL,
    metadata JSON NOT NULL,
    coordination_id VARCHAR(128) COLLATE "C" NOT NULL,
    recorded_at TIMESTAMP WITH TIME ZONE NOT NULL,

    UNIQUE (stream_id, version)
);

-- The next event comes behind this position. A restored journal leaves a gap, so that no position
-- is used twice.
CREATE TABLE coordination_event_counter (
    last_position BIGINT NOT NULL
) WITH (fillfactor = 10, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0);
-- A publication rejects updates otherwise. A key would need an index entry for each update.
ALTER TABLE coordination_event_counter REPLICA IDENTITY FULL;
INSERT INTO coordination_event_counter VALUES (0);

CREATE TABLE coordination_event_snapshots (
    stream_id VARCHAR(128) COLLATE "C" PRIMARY KEY,
    version BIGINT NOT NULL,
    state JSON NOT NULL,
    taken_at TIMESTAMP WITH TIME ZONE NOT NULL
);

-- 'generation' grows when a projection is begun anew or redriven, so that whoever runs it notices.
CREATE TABLE coordination_projections (
    store_name VARCHAR(128) COLLATE "C" PRIMARY KEY,
    position BIGINT NOT NULL DEFAULT 0,
    generation BIGINT NOT NULL DEFAULT 1,
    owner VARCHAR(128) COLLATE "C",
    parked_position BIGINT,
    parked_coordination VARCHAR(128) COLLATE "C",
    parked_event_type VARCHAR(128) COLLATE "C",
    parked_attempts BIGINT,
    parked_message TEXT,
    parked_at TIMESTAMP WITH TIME ZONE,
    updated_at TIMESTAMP WITH TIME ZONE NOT NULL
) WITH (fillfactor = 50, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0);

-- Appends the events of coordinations whose rows this transaction has written. If a stream has
-- another version than one of them expects, its rows are removed again.
-- c_: the coordinations in their order; c_last is the place of the last event of each. s_id: the
-- streams, to which e_stream refers by their places. e_expected is -1 where any version will do.
-- Returns two numbers for each coordination: the position of its last event and 0; or, if it is
-- removed, minus the place of the first event that does not fit, and the version of its stream.
CREATE FUNCTION unanimity_journal_append_events(
    c_id text[], c_at timestamptz[], c_last int[], s_id text[],
    e_coordination int[], e_stream int[], e_expected bigint[], e_type text[], e_data text[],
    e_metadata text[]
) RETURNS bigint[]
LANGUAGE plpgsql AS $$
DECLARE
    v_last bigint;
    v_current bigint[];
    v_positions bigint[] := array_fill(NULL::bigint, ARRAY[cardinality(e_stream)]);
    v_versions bigint[] := v_positions;
    v_answers bigint[] := '{}';
    v_removed text[] := '{}';
    v_first int := 1;
    v_wrong int;
BEGIN
    -- Behind this, each statement sees what the one who had the lock before has committed.
    SELECT last_position INTO v_last FROM coordination_event_counter FOR UPDATE;
    SELECT array_agg(coalesce((
            SELECT e.version FROM coordination_events e WHERE e.stream_id = s.id
            ORDER BY e.version DESC LIMIT 1
        ), 0) ORDER BY s.place)
        INTO v_current FROM unnest(s_id) WITH ORDINALITY AS s(id, place);
    FOR c IN 1 .. cardinality(c_id) LOOP
        v_wrong := 0;
        FOR e IN v_first .. c_last[c] LOOP
            IF e_expected[e] >= 0 AND e_expected[e] <> v_current[e_stream[e]] THEN
                v_wrong := e;
                EXIT;
            END IF;
        END LOOP;
        IF v_wrong > 0 THEN
            v_removed := v_removed || c_id[c];
            v_answers := v_answers || ARRAY[-v_wrong, v_current[e_stream[v_wrong]]];
        ELSE
            FOR e IN v_first .. c_last[c] LOOP
                v_last := v_last + 1;
                v_positions[e] := v_last;
                v_versions[e] := v_current[e_stream[e]] + 1;
                v_current[e_stream[e]] := v_versions[e];
            END LOOP;
            v_answers := v_answers || ARRAY[v_last, 0];
        END IF;
        v_first := c_last[c] + 1;
    END LOOP;
    INSERT INTO coordination_events (global_position, stream_id, version, event_type, data,
            metadata, coordination_id, recorded_at)
        SELECT e.position, s_id[e.stream], e.version, e.type, e.data::json, e.metadata::json,
            c_id[e.coordination], c_at[e.coordination]
        FROM unnest(v_positions, v_versions, e_coordination, e_stream, e_type, e_data, e_metadata)
            AS e(position, version, coordination, stream, type, data, metadata)
        WHERE e.position IS NOT NULL;
    UPDATE coordination_event_counter SET last_position = v_last WHERE last_position <> v_last;
    IF cardinality(v_removed) > 0 THEN
        DELETE FROM coordination_operations WHERE coordination_id = ANY(v_removed);
        DELETE FROM coordination_transactions WHERE coordination_id = ANY(v_removed);
    END IF;
    RETURN v_answers;
END $$;
