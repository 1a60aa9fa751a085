-- Lock functions whose cost does not grow with the length of a queue, and two for single commands.
-- The others replace the functions of version 0.1.0 under their names. The tables stay as they
-- are, so processes of an older release use these functions too. An upgrade has a negative position,
-- so it stands ahead of all others.

CREATE OR REPLACE FUNCTION unanimity_lock_revision() RETURNS integer
LANGUAGE sql IMMUTABLE AS $$ SELECT 11 $$;

DROP INDEX IF EXISTS idx_distributed_locks_resource_id;
CREATE INDEX idx_distributed_locks_resource_id ON distributed_locks(resource_id, lock_type);
DROP INDEX IF EXISTS idx_distributed_locks_holder_id;
CREATE INDEX idx_distributed_locks_holder_id ON distributed_locks(holder_id, resource_id);
DROP INDEX IF EXISTS idx_lock_wait_queue_resource_id;
CREATE INDEX idx_lock_wait_queue_resource_id ON lock_wait_queue(resource_id, position_in_queue);
CREATE INDEX IF NOT EXISTS idx_lock_wait_queue_requester_id
    ON lock_wait_queue(requester_id, resource_id);

-- Session 0 has what ended sessions left to coordinations.
CREATE INDEX IF NOT EXISTS idx_distributed_locks_left
    ON distributed_locks(holder_id) WHERE session_id = 0;

-- The server reads a check anew for each statement, and one array faster than a list of values.
ALTER TABLE distributed_locks DROP CONSTRAINT IF EXISTS valid_lock_type,
    ADD CONSTRAINT valid_lock_type
    CHECK (lock_type = ANY ('{exclusive,shared,intent_exclusive,intent_shared}'::text[]));

UPDATE lock_wait_queue q SET position_in_queue = position_in_queue - 4611686018427387904
    WHERE q.position_in_queue > 0 AND EXISTS (
        SELECT FROM distributed_locks d
        WHERE d.resource_id = q.resource_id AND d.holder_id = q.requester_id
    );

-- The modes that conflict with `mode`, as a list, so that an index finds their holders.
CREATE OR REPLACE FUNCTION unanimity_lock_conflicts(mode text) RETURNS text[]
LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE mode
        WHEN 'exclusive' THEN ARRAY['exclusive', 'shared', 'intent_exclusive', 'intent_shared']
        WHEN 'shared' THEN ARRAY['exclusive', 'intent_exclusive']
        WHEN 'intent_exclusive' THEN ARRAY['exclusive', 'shared']
        ELSE ARRAY['exclusive']
    END
$$;

-- Whether two claims with one requester's name belong to different callers, or different journals.
-- The name of a wait has its owner after a `#`. The rule is in `protocol/lock_table/owners.rs`.
CREATE OR REPLACE FUNCTION unanimity_lock_rivals(one text, other text) RETURNS boolean
LANGUAGE sql IMMUTABLE AS $$
    SELECT left(split_part(one, '#', 2), 1) = left(split_part(other, '#', 2), 1)
        AND left(split_part(one, '#', 2), 17) <> left(split_part(other, '#', 2), 17)
$$;

-- Whether a holder or a request ahead blocks a request.
CREATE OR REPLACE FUNCTION unanimity_lock_is_blocked(
    p_resource text, p_requester text, p_wait text, p_mode text, p_ahead_requesters text[],
    p_ahead_waits text[], p_ahead_modes text[]
) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    conflicts text[] := unanimity_lock_conflicts(p_mode);
BEGIN
    -- One lookup per mode, because `lock_type = ANY (...)` becomes a filter that reads all holders.
    -- OFFSET prevents a join.
    IF EXISTS (
        SELECT FROM unnest(conflicts) AS c(mode) WHERE EXISTS (
            SELECT FROM distributed_locks d WHERE d.resource_id = p_resource
            AND d.lock_type = c.mode
            AND (d.holder_id <> p_requester OR unanimity_lock_rivals(d.wait_id, p_wait)) OFFSET 0
        )
    ) THEN
        RETURN true;
    END IF;
    RETURN cardinality(p_ahead_modes) > 0 AND EXISTS (
        SELECT FROM unnest(p_ahead_requesters, p_ahead_waits, p_ahead_modes)
            AS a(requester, wait, mode)
        WHERE (a.requester <> p_requester OR unanimity_lock_rivals(a.wait, p_wait))
        AND a.mode = ANY (conflicts)
        AND NOT EXISTS (
            SELECT FROM distributed_locks o WHERE o.holder_id = p_requester
            AND o.resource_id = p_resource AND unanimity_lock_conflict(o.lock_type, a.mode)
            AND NOT unanimity_lock_rivals(o.wait_id, p_wait)
        )
    );
END $$;

-- Turns the waits of a requester into upgrades once it holds a lock on the same resource.
CREATE OR REPLACE FUNCTION unanimity_lock_upgrade(p_resource text, p_requester text, p_wait text)
RETURNS void
LANGUAGE sql AS $$
    UPDATE lock_wait_queue q SET position_in_queue = position_in_queue - 4611686018427387904
        WHERE q.requester_id = p_requester AND q.resource_id = p_resource
        AND q.position_in_queue > 0 AND NOT unanimity_lock_rivals(q.wait_id, p_wait)
$$;

-- Grants all requests of a resource's queue that can be granted. Returns those of p_session, and
-- notifies the other sessions.
CREATE OR REPLACE FUNCTION unanimity_lock_grant(p_resource text, p_session bigint)
RETURNS TABLE (wait text, token bigint, at timestamptz)
LANGUAGE plpgsql AS $$
DECLARE
    w record;
    holder text;
    is_again boolean := true;
    ahead_requesters text[];
    ahead_waits text[];
    ahead_modes text[];
    has_more boolean;
BEGIN
    -- An exclusive holder is the only holder, and only its own waits can be granted.
    SELECT d.holder_id INTO holder FROM distributed_locks d
        WHERE d.resource_id = p_resource LIMIT 1;
    IF EXISTS (
        SELECT FROM distributed_locks d WHERE d.holder_id = holder AND d.resource_id = p_resource
        AND d.lock_type = 'exclusive'
    ) AND NOT EXISTS (
        SELECT FROM lock_wait_queue q
        WHERE q.requester_id = holder AND q.resource_id = p_resource AND q.deadlock IS NULL
    ) THEN
        RETURN;
    END IF;
    -- A grant turns the requester's other waits into upgrades, so the queue is walked again.
    WHILE is_again LOOP
        is_again := false;
        ahead_requesters := '{}';
        ahead_waits := '{}';
        ahead_modes := '{}';
        FOR w IN
            SELECT q.* FROM lock_wait_queue q
            WHERE q.resource_id = p_resource AND q.deadlock IS NULL
            ORDER BY q.resource_id, q.position_in_queue
        LOOP
            has_more := EXISTS (
                SELECT FROM lock_wait_queue o WHERE o.requester_id = w.requester_id
                AND o.resource_id = p_resource AND o.wait_id <> w.wait_id
                AND NOT unanimity_lock_rivals(o.wait_id, w.wait_id)
            );
            IF unanimity_lock_is_blocked(
                p_resource, w.requester_id, w.wait_id, w.lock_type, ahead_requesters, ahead_waits,
                ahead_modes
            ) THEN
                -- Only a requester's own requests pass its waiting exclusive request.
                EXIT WHEN w.lock_type = 'exclusive' AND w.position_in_queue > 0 AND NOT has_more;
                -- Two requests of a mode block every request that more of them would block.
                IF (
                    SELECT count(*) < 2 AND bool_and(
                        a.requester <> w.requester_id OR unanimity_lock_rivals(a.wait, w.wait_id)
                    ) IS NOT FALSE
                    FROM unnest(ahead_requesters, ahead_waits, ahead_modes)
                        AS a(requester, wait, mode)
                    WHERE a.mode = w.lock_type
                ) THEN
                    ahead_requesters := ahead_requesters || w.requester_id::text;
                    ahead_waits := ahead_waits || w.wait_id::text;
                    ahead_modes := ahead_modes || w.lock_type::text;
                END IF;
                CONTINUE;
            END IF;
            wait := w.wait_id;
            token := nextval('lock_fencing_token_seq');
            at := clock_timestamp();
            DELETE FROM lock_wait_queue q WHERE q.wait_id = w.wait_id;
            INSERT INTO distributed_locks VALUES (
                p_resource || ':' || w.lock_type || ':' || token, p_resource, w.lock_type,
                w.requester_id, w.coordination_id, at,
                coalesce(at + w.lease_us * interval '1 microsecond',
                    '9999-12-31 00:00:00+00'), at, w.metadata,
                w.session_id, w.wait_id, token, w.working_since, w.is_protected
            );
            IF w.session_id = p_session THEN
                RETURN NEXT;
            ELSE
                -- A full queue would fail the commit. The waiter then finds its grant by polling.
                PERFORM pg_notify(
                    'unanimity_lock_' || w.session_id,
                    'granted ' || wait || ' ' || token || ' '
                    || (extract(epoch FROM at) * 1000000)::bigint
                ) WHERE pg_notification_queue_usage() < 0.9;
            END IF;
            IF has_more THEN
                PERFORM unanimity_lock_upgrade(p_resource, w.requester_id, w.wait_id);
                is_again := true;
            END IF;
        END LOOP;
    END LOOP;
END $$;

-- Requests one lock. Kinds of results: g granted, w waits, b blocked, and must not wait.
CREATE OR REPLACE FUNCTION unanimity_lock_ask_one(
    p_session bigint, p_wait text, p_resource text, p_mode text, p_requester text,
    p_coordination text, p_timeout_us bigint, p_lease_us bigint, p_since timestamptz,
    p_protected boolean, p_again boolean
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    is_upgrade boolean;
    is_blocked boolean;
BEGIN
    IF p_again THEN
        -- The request was sent before, and its answer was lost.
        RETURN QUERY SELECT 'g', p_wait, d.fencing_token, d.acquired_at, NULL
            FROM distributed_locks d WHERE d.holder_id = p_requester
            AND d.resource_id = p_resource AND d.wait_id = p_wait AND d.session_id = p_session
            UNION ALL SELECT 'w', p_wait, NULL, NULL, NULL
            FROM lock_wait_queue q WHERE q.wait_id = p_wait AND q.session_id = p_session;
        IF FOUND THEN
            RETURN;
        END IF;
        -- The rows belong to an ended session.
        DELETE FROM lock_wait_queue q WHERE q.wait_id = p_wait;
        DELETE FROM distributed_locks d WHERE d.holder_id = p_requester
            AND d.resource_id = p_resource AND d.wait_id = p_wait;
    END IF;
    DELETE FROM distributed_locks d WHERE d.expires_at < '9999-12-31 00:00:00+00'
        AND d.expires_at <= clock_timestamp() AND d.resource_id || '' = p_resource;
    IF FOUND THEN
        RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
            FROM unanimity_lock_grant(p_resource, p_session) g;
    END IF;
    is_upgrade := EXISTS (
        SELECT FROM distributed_locks d
        WHERE d.holder_id = p_requester AND d.resource_id = p_resource
        AND NOT unanimity_lock_rivals(d.wait_id, p_wait)
    );
    is_blocked := unanimity_lock_is_blocked(
        p_resource, p_requester, p_wait, p_mode, '{}', '{}', '{}'
    ) OR EXISTS (
        SELECT FROM lock_wait_queue q WHERE q.resource_id = p_resource AND q.deadlock IS NULL
        AND (NOT is_upgrade OR q.position_in_queue < 0)
        AND (q.requester_id <> p_requester OR unanimity_lock_rivals(q.wait_id, p_wait))
        AND unanimity_lock_conflict(q.lock_type, p_mode)
        AND NOT (is_upgrade AND EXISTS (
            SELECT FROM distributed_locks o WHERE o.holder_id = p_requester
            AND o.resource_id = p_resource AND unanimity_lock_conflict(o.lock_type, q.lock_type)
            AND NOT unanimity_lock_rivals(o.wait_id, p_wait)
        ))
    );
    id := p_wait;
    IF NOT is_blocked THEN
        kind := 'g';
        token := nextval('lock_fencing_token_seq');
        at := clock_timestamp();
        INSERT INTO distributed_locks VALUES (
            p_resource || ':' || p_mode || ':' || token, p_resource, p_mode, p_requester,
            p_coordination, at, coalesce(at + p_lease_us * interval '1 microsecond',
                '9999-12-31 00:00:00+00'),
            at, NULL, p_session, p_wait, token, coalesce(p_since, at), p_protected
        );
        PERFORM unanimity_lock_upgrade(p_resource, p_requester, p_wait);
    ELSIF p_timeout_us = 0 THEN
        kind := 'b';
        -- If no other name blocks it, a namesake does.
        told := coalesce(
            unanimity_lock_blockers(p_resource, p_requester, p_mode),
            unanimity_lock_blockers(p_resource, '', p_mode)
        );
    ELSE
        kind := 'w';
        at := clock_timestamp();
        INSERT INTO lock_wait_queue VALUES (
            p_wait, p_resource, p_mode, p_requester, p_coordination, at,
            coalesce(at + p_timeout_us * interval '1 microsecond',
                '9999-12-31 00:00:00+00'), DEFAULT, NULL,
            p_session, p_lease_us, coalesce(p_since, at), p_protected, NULL
        );
        IF is_upgrade THEN
            PERFORM unanimity_lock_upgrade(p_resource, p_requester, p_wait);
        END IF;
    END IF;
    RETURN NEXT;
END $$;

-- A result of the functions for single commands, with its time in microseconds. They return their
-- results one after the other in an array, which costs the server less than a table.
CREATE OR REPLACE FUNCTION unanimity_lock_result(
    kind text, id text, token bigint, at timestamptz, told text
) RETURNS text[]
LANGUAGE sql STABLE AS $$
    SELECT ARRAY[kind, id, token::text, (date_part('epoch', at) * 1000000)::bigint::text, told]
$$;

-- Requests one lock that was not requested before, as most batches do.
CREATE OR REPLACE FUNCTION unanimity_lock_acquire_one(
    p_session bigint, p_wait text, p_resource text, p_mode text, p_requester text,
    p_coordination text, p_timeout_us bigint, p_lease_us bigint, p_since timestamptz,
    p_protected boolean
) RETURNS text[]
LANGUAGE plpgsql AS $$
DECLARE
    -- An assignment is evaluated without the executor, which PERFORM starts.
    ignored text := pg_advisory_xact_lock(hashtextextended(p_resource, 4077));
    token bigint := nextval('lock_fencing_token_seq');
    at timestamptz := clock_timestamp();
    results text[];
    r record;
BEGIN
    INSERT INTO distributed_locks SELECT
        p_resource || ':' || p_mode || ':' || token, p_resource, p_mode, p_requester,
        p_coordination, at, coalesce(at + p_lease_us * interval '1 microsecond',
            '9999-12-31 00:00:00+00'),
        at, NULL, p_session, p_wait, token, coalesce(p_since, at), p_protected
        WHERE EXISTS (SELECT FROM lock_sessions s WHERE s.session_id = p_session)
        AND NOT EXISTS (SELECT FROM distributed_locks d WHERE d.resource_id = p_resource)
        AND NOT EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = p_resource);
    IF FOUND THEN
        RETURN unanimity_lock_result('g', p_wait, token, at, NULL);
    END IF;
    IF NOT EXISTS (SELECT FROM lock_sessions s WHERE s.session_id = p_session) THEN
        RAISE EXCEPTION 'the session % is over', p_session USING ERRCODE = 'UL001';
    END IF;
    FOR r IN SELECT * FROM unanimity_lock_ask_one(
        p_session, p_wait, p_resource, p_mode, p_requester, p_coordination, p_timeout_us,
        p_lease_us, p_since, p_protected, false
    ) LOOP
        results := results || unanimity_lock_result(r.kind, r.id, r.token, r.at, r.told);
    END LOOP;
    RETURN results;
END $$;

-- Releases one lock. Returns NULL if there is no result.
CREATE OR REPLACE FUNCTION unanimity_lock_release_one(
    p_session bigint, p_lock text, p_resource text, p_holder text
) RETURNS text[]
LANGUAGE plpgsql AS $$
DECLARE
    ignored text := pg_advisory_xact_lock(hashtextextended(p_resource, 4077));
    was_held boolean;
    has_waits boolean;
    results text[];
    r record;
BEGIN
    -- The primary key finds the lock. Its holder is not looked up by its own index.
    DELETE FROM distributed_locks d WHERE d.lock_id = p_lock AND d.holder_id || '' = p_holder
        RETURNING d.expires_at > clock_timestamp(),
            EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = p_resource)
        INTO was_held, has_waits;
    IF was_held THEN
        results := unanimity_lock_result('r', p_lock, NULL, NULL, NULL);
    END IF;
    IF has_waits THEN
        FOR r IN SELECT * FROM unanimity_lock_grant(p_resource, p_session) LOOP
            results := results || unanimity_lock_result('g', r.wait, r.token, r.at, NULL);
        END LOOP;
    ELSE
        -- The session repeats a release that a crash of the server undoes.
        ignored := set_config('synchronous_commit', 'off', true);
    END IF;
    RETURN results;
END $$;

-- Runs releases, cancellations and requests in one round trip. Further kinds of results: r released,
-- c cancelled (told: the blockers), d a deadlock's victim (told: the cycle), n neither waits nor
-- holds. `p_fast` says that a request cannot conflict with an earlier one of this batch.
CREATE OR REPLACE FUNCTION unanimity_lock_batch(
    p_session bigint,
    p_releases text[], p_release_resources text[], p_release_holders text[],
    p_cancels text[], p_cancel_resources text[],
    p_waits text[], p_resources text[], p_modes text[], p_requesters text[],
    p_coordinations text[], p_timeouts bigint[], p_leases bigint[], p_sinces timestamptz[],
    p_protected boolean[], p_fast boolean[], p_again boolean[]
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    r record;
    has_granted boolean := false;
    freed text[] := '{}';
    done text[] := '{}';
BEGIN
    IF cardinality(p_waits) > 0 THEN
        IF NOT EXISTS (SELECT FROM lock_sessions s WHERE s.session_id = p_session) THEN
            RAISE EXCEPTION 'the session % is over', p_session USING ERRCODE = 'UL001';
        END IF;
    END IF;
    PERFORM pg_advisory_xact_lock(key) FROM (
        SELECT DISTINCT hashtextextended(resource, 4077) AS key
        FROM unnest(p_release_resources || p_cancel_resources || p_resources) AS resource
        ORDER BY 1
    ) AS keys;
    IF cardinality(p_releases) > 0 THEN
        FOR r IN
            DELETE FROM distributed_locks d
            USING unnest(p_releases, p_release_holders) AS g(id, holder)
            -- The primary key finds the lock. Its holder is not looked up by its own index.
            WHERE d.lock_id = g.id AND d.holder_id || '' = g.holder
            RETURNING d.lock_id, d.resource_id, d.expires_at > clock_timestamp() AS was_held
        LOOP
            freed := freed || r.resource_id::text;
            IF r.was_held THEN
                kind := 'r';
                id := r.lock_id;
                RETURN NEXT;
            END IF;
        END LOOP;
    END IF;
    IF cardinality(p_cancels) > 0 THEN
        FOR r IN SELECT c.wait, c.resource, q.requester_id, q.lock_type, q.deadlock, d.fencing_token,
                d.acquired_at
            FROM unnest(p_cancels, p_cancel_resources) AS c(wait, resource)
            LEFT JOIN lock_wait_queue q ON q.wait_id = c.wait
            LEFT JOIN distributed_locks d ON d.resource_id = c.resource AND d.wait_id = c.wait
        LOOP
            id := r.wait;
            told := NULL;
            token := r.fencing_token;
            at := r.acquired_at;
            IF token IS NOT NULL THEN
                kind := 'g';
            ELSIF r.requester_id IS NULL THEN
                kind := 'n';
            ELSE
                DELETE FROM lock_wait_queue q WHERE q.wait_id = r.wait;
                freed := freed || r.resource;
                kind := CASE WHEN r.deadlock IS NULL THEN 'c' ELSE 'd' END;
                told := coalesce(
                    r.deadlock, unanimity_lock_blockers(r.resource, r.requester_id, r.lock_type),
                    unanimity_lock_blockers(r.resource, '', r.lock_type)
                );
            END IF;
            RETURN NEXT;
        END LOOP;
    END IF;
    IF cardinality(freed) > 0 THEN
        FOR r IN SELECT DISTINCT f.resource FROM unnest(freed) AS f(resource)
            WHERE EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = f.resource)
        LOOP
            has_granted := true;
            RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
                FROM unanimity_lock_grant(r.resource, p_session) g;
        END LOOP;
    END IF;
    IF cardinality(p_waits) = 0 THEN
        -- The session repeats a release or cancellation that a crash of the server undoes.
        IF NOT has_granted THEN
            PERFORM set_config('synchronous_commit', 'off', true);
        END IF;
        RETURN;
    END IF;
    -- One statement grants the usual requests: for a free resource, and for an intent lock on a
    -- resource that has only the intent locks of others. OFFSET prevents joins and hash tables.
    FOR r IN
        INSERT INTO distributed_locks
        SELECT a.resource || ':' || a.mode || ':' || a.new_token, a.resource, a.mode, a.requester,
            a.coordination, a.now_at,
            coalesce(a.now_at + a.lease * interval '1 microsecond', '9999-12-31 00:00:00+00'),
            a.now_at, NULL, p_session, a.wait, a.new_token, coalesce(a.since, a.now_at),
            a.is_protected
        FROM (
            SELECT w.*, nextval('lock_fencing_token_seq') AS new_token, clock_timestamp() AS now_at
            FROM unnest(
                p_waits, p_resources, p_modes, p_requesters, p_coordinations, p_leases, p_sinces,
                p_protected, p_fast
            ) AS w(
                wait, resource, mode, requester, coordination, lease, since, is_protected, is_fast
            )
            WHERE w.is_fast
            AND NOT EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = w.resource)
            AND CASE WHEN w.mode IN ('exclusive', 'shared') THEN NOT EXISTS (
                SELECT FROM distributed_locks d WHERE d.resource_id = w.resource OFFSET 0
            ) ELSE NOT EXISTS (
                SELECT FROM distributed_locks d
                WHERE d.resource_id = w.resource AND d.lock_type = 'exclusive' OFFSET 0
            ) AND NOT EXISTS (
                SELECT FROM distributed_locks d
                WHERE d.resource_id = w.resource AND d.lock_type = 'shared' OFFSET 0
            ) AND NOT EXISTS (
                SELECT FROM distributed_locks d
                WHERE d.holder_id = w.requester AND d.resource_id || '' = w.resource OFFSET 0
            ) END
            OFFSET 0
        ) AS a
        RETURNING wait_id, fencing_token, acquired_at
    LOOP
        done := done || r.wait_id::text;
        kind := 'g';
        id := r.wait_id;
        token := r.fencing_token;
        at := r.acquired_at;
        told := NULL;
        RETURN NEXT;
    END LOOP;
    IF cardinality(done) < cardinality(p_waits) THEN
        FOR r IN SELECT * FROM unnest(
            p_waits, p_resources, p_modes, p_requesters, p_coordinations, p_timeouts, p_leases,
            p_sinces, p_protected, p_again
        ) WITH ORDINALITY AS w(
            wait, resource, mode, requester, coordination, timeout, lease, since, is_protected,
            is_again, ordinal
        ) WHERE w.wait <> ALL (done) ORDER BY w.ordinal
        LOOP
            RETURN QUERY SELECT * FROM unanimity_lock_ask_one(
                p_session, r.wait, r.resource, r.mode, r.requester, r.coordination, r.timeout,
                r.lease, r.since, r.is_protected, r.is_again
            );
        END LOOP;
    END IF;
END $$;

-- Whether one of these waiting requesters may have closed a cycle: it blocks another one elsewhere.
CREATE OR REPLACE FUNCTION unanimity_lock_may_close_circle(p_requesters text[]) RETURNS boolean
LANGUAGE sql AS $$
    SELECT EXISTS (
        SELECT FROM unnest(p_requesters) AS r(name) WHERE EXISTS (
            SELECT FROM distributed_locks d WHERE d.holder_id = r.name AND EXISTS (
                SELECT FROM lock_wait_queue q WHERE q.resource_id = d.resource_id
                AND (q.requester_id <> r.name OR unanimity_lock_rivals(q.wait_id, d.wait_id))
                AND unanimity_lock_conflict(q.lock_type, d.lock_type)
            )
        ) OR EXISTS (
            SELECT FROM lock_wait_queue w WHERE w.requester_id = r.name
            AND (w.position_in_queue < 0 OR EXISTS (
                SELECT FROM lock_wait_queue o
                WHERE o.requester_id = r.name AND o.wait_id <> w.wait_id
            )) AND EXISTS (
                SELECT FROM lock_wait_queue q WHERE q.resource_id = w.resource_id
                AND q.position_in_queue > w.position_in_queue AND q.requester_id <> r.name
                AND unanimity_lock_conflict(q.lock_type, w.lock_type)
            )
        )
    )
$$;

-- Like `unanimity_lock_refuse`, for a victim whose name other requesters have too.
CREATE OR REPLACE FUNCTION unanimity_lock_refuse_waits(
    p_session bigint, p_waits text[], p_resource text, p_mark text
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    r record;
BEGIN
    PERFORM unanimity_lock_serialise(ARRAY[p_resource]);
    FOR r IN
        UPDATE lock_wait_queue q SET deadlock = p_mark
        WHERE q.wait_id = ANY (p_waits) AND q.resource_id = p_resource AND q.deadlock IS NULL
        RETURNING q.wait_id, q.session_id
    LOOP
        PERFORM pg_notify('unanimity_lock_' || r.session_id, 'deadlock ' || r.wait_id)
            WHERE pg_notification_queue_usage() < 0.9;
        kind := 'd';
        id := r.wait_id;
        RETURN NEXT;
    END LOOP;
    RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
        FROM unanimity_lock_grant(p_resource, p_session) g;
END $$;

-- Removes from these resources what is over: by its lease, or with its session. What a session
-- locked for a coordination of a journal, which the name of the wait shows, goes to session 0.
CREATE OR REPLACE FUNCTION unanimity_lock_clear(p_session bigint, p_resources text[])
RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM unanimity_lock_serialise(p_resources);
    UPDATE distributed_locks d SET session_id = 0 WHERE d.resource_id = ANY (p_resources)
        AND d.wait_id LIKE '%@%' AND d.expires_at > clock_timestamp() AND NOT EXISTS (
            SELECT FROM lock_sessions s WHERE s.session_id = d.session_id
        );
    IF FOUND THEN
        -- So the functions of every release take it for a session that lives.
        INSERT INTO lock_sessions (session_id, machine, process, timeout_us, heartbeat_at)
            OVERRIDING SYSTEM VALUE VALUES (0, '', 'left', 0, '9999-12-31 00:00:00+00')
            ON CONFLICT DO NOTHING;
    END IF;
    DELETE FROM distributed_locks d WHERE d.resource_id = ANY (p_resources)
        AND (d.expires_at <= clock_timestamp() OR d.session_id <> 0 AND NOT EXISTS (
            SELECT FROM lock_sessions s WHERE s.session_id = d.session_id
        ));
    DELETE FROM lock_wait_queue q WHERE q.resource_id = ANY (p_resources) AND NOT EXISTS (
        SELECT FROM lock_sessions s WHERE s.session_id = q.session_id
    );
    RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
        FROM unnest(p_resources) AS f(resource), unanimity_lock_grant(f.resource, p_session) g
        WHERE EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = f.resource);
END $$;

-- Releases what ended sessions left to a requester.
CREATE OR REPLACE FUNCTION unanimity_lock_release_left(p_session bigint, p_requester text)
RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    resources text[];
BEGIN
    SELECT coalesce(array_agg(DISTINCT d.resource_id::text), '{}') INTO resources
        FROM distributed_locks d WHERE d.holder_id = p_requester AND d.session_id = 0;
    PERFORM unanimity_lock_serialise(resources);
    DELETE FROM distributed_locks d WHERE d.holder_id = p_requester AND d.session_id = 0;
    RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
        FROM unnest(resources) AS f(resource), unanimity_lock_grant(f.resource, p_session) g
        WHERE EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = f.resource);
END $$;

-- A lock without a lease, and a wait without a timeout, end on the last day that drivers can read.
-- The remaining function of `0001_locks.sql` differs only in this constant.
DO $never$
DECLARE
    definition text := pg_get_functiondef('unanimity_lock_sweep'::regproc);
BEGIN
    definition := replace(definition, '<> ''infinity''', '< ''infinity''');
    EXECUTE replace(definition, 'infinity', '9999-12-31 00:00:00+00');
END $never$;

UPDATE distributed_locks SET expires_at = '9999-12-31 00:00:00+00' WHERE expires_at = 'infinity';
UPDATE lock_wait_queue SET timeout_at = '9999-12-31 00:00:00+00' WHERE timeout_at = 'infinity';
DROP INDEX IF EXISTS idx_distributed_locks_expires_at;
CREATE INDEX idx_distributed_locks_expires_at ON distributed_locks(expires_at)
    WHERE expires_at < '9999-12-31 00:00:00+00';

-- Like `unanimity_lock_refuse_waits`, for all waits of a requester.
CREATE OR REPLACE FUNCTION unanimity_lock_refuse(
    p_session bigint, p_requester text, p_resource text, p_mark text
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM unanimity_lock_serialise(ARRAY[p_resource]);
    RETURN QUERY SELECT * FROM unanimity_lock_refuse_waits(p_session, ARRAY(
        SELECT q.wait_id::text FROM lock_wait_queue q
        WHERE q.resource_id = p_resource AND q.requester_id = p_requester
    ), p_resource, p_mark);
END $$;
