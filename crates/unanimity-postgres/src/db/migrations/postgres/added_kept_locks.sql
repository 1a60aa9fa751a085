-- Kept locks, which a process lends to its transactions (`protocol/kept_locks`). Each is a row of
-- `distributed_locks` whose `wait_id` ends in `@kept`, so it outlives its session. Its id does not
-- end in its token, because its first loan has that id.

-- Runs the jobs of a session in the order of the parameters, and then draws `p_tokens` tokens.
-- `p_written` has the resources of all jobs but the checks. `p_names` describes loans that get rows
-- of their own, in JSON, and `p_left` lists such rows that become orphaned locks. A lock is taken if
-- it is free, or in the place of one of `p_inherited`.
-- Kinds of results: a a loan has its row, k a lock is kept, v it is kept and has a waiter, t the
-- last token that was drawn, g as in the other functions. Every job can be repeated.
CREATE OR REPLACE FUNCTION unanimity_lock_keep(
    p_session bigint, p_holder text, p_written text[], p_names text[], p_left text[],
    p_releases text[], p_inherited text[], p_takes text[], p_resources text[], p_modes text[],
    p_waits text[], p_checks text[], p_tokens bigint
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    r record;
    is_durable boolean := cardinality(p_names || p_left || p_takes) + p_tokens > 0;
    vacated text[] := '{}';
    ignored text;
BEGIN
    IF NOT EXISTS (SELECT FROM lock_sessions s WHERE s.session_id = p_session) THEN
        RAISE EXCEPTION 'the session % is over', p_session USING ERRCODE = 'UL001';
    END IF;
    IF cardinality(p_written) > 0 THEN
        PERFORM pg_advisory_xact_lock(key) FROM (
            SELECT DISTINCT hashtextextended(resource, 4077) AS key
            FROM unnest(p_written) AS resource ORDER BY 1
        ) AS keys;
    END IF;
    IF cardinality(p_names) > 0 THEN
        FOR r IN SELECT n.* FROM unnest(p_names) AS t(name), json_to_record(t.name::json) AS n(
            kept text, loan text, resource text, wait text, requester text, coordination text,
            loan_token bigint, at_us bigint, since_us bigint, is_protected boolean
        ) LOOP
            INSERT INTO distributed_locks SELECT
                r.loan, d.resource_id, d.lock_type, r.requester, r.coordination,
                'epoch'::timestamptz + r.at_us * interval '1 microsecond', d.expires_at,
                clock_timestamp(), NULL, p_session, r.wait, r.loan_token,
                'epoch'::timestamptz + r.since_us * interval '1 microsecond', r.is_protected
                FROM distributed_locks d WHERE d.lock_id = r.kept AND d.session_id = p_session
                ON CONFLICT DO NOTHING;
            PERFORM FROM distributed_locks d WHERE d.lock_id = r.loan AND d.session_id = p_session;
            IF FOUND THEN
                PERFORM unanimity_lock_upgrade(r.resource, r.requester, r.wait);
                RETURN QUERY SELECT 'a', r.loan, NULL::bigint, NULL::timestamptz, NULL;
            END IF;
        END LOOP;
    END IF;
    IF cardinality(p_left) > 0 THEN
        UPDATE distributed_locks d SET session_id = 0 WHERE d.lock_id = ANY (p_left);
        INSERT INTO lock_sessions (session_id, machine, process, timeout_us, heartbeat_at)
            OVERRIDING SYSTEM VALUE VALUES (0, '', 'left', 0, '9999-12-31 00:00:00+00')
            ON CONFLICT DO NOTHING;
    END IF;
    IF cardinality(p_releases) > 0 THEN
        FOR r IN
            DELETE FROM distributed_locks d
            WHERE d.lock_id = ANY (p_releases) AND d.session_id = p_session
            RETURNING d.resource_id,
                EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = d.resource_id) AS has_waits
        LOOP
            IF r.has_waits THEN
                is_durable := true;
                RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
                    FROM unanimity_lock_grant(r.resource_id, p_session) g;
            END IF;
        END LOOP;
    END IF;
    IF cardinality(p_inherited) > 0 THEN
        WITH gone AS (
            DELETE FROM distributed_locks d
            WHERE d.lock_id = ANY (p_inherited) AND d.session_id = p_session RETURNING d.resource_id
        ) SELECT coalesce(array_agg(gone.resource_id::text), '{}') INTO vacated FROM gone;
    END IF;
    IF cardinality(p_takes) > 0 THEN
        -- A kept lock conflicts even with those of its own session. OFFSET prevents joins.
        RETURN QUERY INSERT INTO distributed_locks
        SELECT w.lock, w.resource, w.mode, p_holder, NULL, clock_timestamp(),
            '9999-12-31 00:00:00+00', clock_timestamp(), NULL, p_session, w.wait,
            nextval('lock_fencing_token_seq'), clock_timestamp(), false
        FROM unnest(p_takes, p_resources, p_modes, p_waits) AS w(lock, resource, mode, wait)
        WHERE (w.resource = ANY (vacated) OR NOT EXISTS (
            SELECT FROM lock_wait_queue q WHERE q.resource_id = w.resource OFFSET 0
        )) AND CASE WHEN w.mode = 'exclusive' THEN NOT EXISTS (
            SELECT FROM distributed_locks d WHERE d.resource_id = w.resource OFFSET 0
        ) ELSE NOT unanimity_lock_is_blocked(w.resource, '', w.wait, w.mode, '{}', '{}', '{}') END
        ON CONFLICT DO NOTHING
        RETURNING 'k', lock_id::text, fencing_token, NULL::timestamptz, NULL;
    END IF;
    IF cardinality(vacated) > 0 THEN
        RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
            FROM unnest(vacated) AS f(resource), unanimity_lock_grant(f.resource, p_session) g;
    END IF;
    IF cardinality(p_checks) > 0 THEN
        RETURN QUERY SELECT CASE WHEN EXISTS (
            SELECT FROM lock_wait_queue q WHERE q.resource_id = d.resource_id
            AND q.deadlock IS NULL AND unanimity_lock_conflict(q.lock_type, d.lock_type) OFFSET 0
        ) THEN 'v' ELSE 'k' END, d.lock_id::text, d.fencing_token, NULL::timestamptz, NULL
        FROM distributed_locks d WHERE d.lock_id = ANY (p_checks) AND d.session_id = p_session;
    END IF;
    IF p_tokens > 0 THEN
        kind := 't';
        SELECT max(nextval('lock_fencing_token_seq')) INTO token FROM generate_series(1, p_tokens);
        RETURN NEXT;
        -- The log record that covers these tokens may be another transaction's, and not yet be on
        -- disk. Only a transaction that has written something waits for the log.
        INSERT INTO lock_sessions (session_id, machine, process, timeout_us)
            OVERRIDING SYSTEM VALUE VALUES (-token, '', '', 0);
        DELETE FROM lock_sessions s WHERE s.session_id = -token;
    END IF;
    IF NOT is_durable THEN
        -- The session repeats a release that a crash of the server undoes.
        ignored := set_config('synchronous_commit', 'off', true);
    END IF;
END $$;

-- Replaces a kept lock of an ended session with orphaned locks of the coordinations that may have
-- borrowed it. Of two that conflict, the first holds the lock, and the other waits in session 0,
-- ahead of all other requests.
CREATE OR REPLACE FUNCTION unanimity_lock_bequeath(
    p_session bigint, p_lock text, p_resource text, p_waits text[], p_requesters text[]
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    mode text;
BEGIN
    PERFORM unanimity_lock_serialise(ARRAY[p_resource]);
    DELETE FROM distributed_locks d WHERE d.lock_id = p_lock AND d.session_id = 0
        RETURNING d.lock_type INTO mode;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    INSERT INTO lock_wait_queue SELECT
        h.wait, p_resource, mode, h.requester, h.requester, clock_timestamp(),
        '9999-12-31 00:00:00+00', h.place - 9000000000000000000, NULL, 0, NULL, clock_timestamp(),
        true, NULL
        FROM unnest(p_waits, p_requesters) WITH ORDINALITY AS h(wait, requester, place)
        WHERE NOT EXISTS (
            SELECT FROM distributed_locks d WHERE d.holder_id = h.requester
            AND d.resource_id = p_resource AND d.lock_type = mode AND d.session_id = 0
            AND NOT unanimity_lock_rivals(d.wait_id, h.wait)
        );
    RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
        FROM unanimity_lock_grant(p_resource, p_session) g;
END $$;
