-- Locks, version 1. The rules are those of src/protocol/claim.rs: a claim is granted when every
-- earlier one is compatible with it or its requester's own; holders come first, then upgrades, then
-- the others in the order of asking; what an own lock keeps waiting does not count.
-- Whoever changes the claims on a resource holds the advisory lock of its name to the end of the
-- transaction, and grants what became free in the same transaction. Several are taken in the order
-- of their keys. There is no reference to coordinations: their journal may stand elsewhere.
-- The other functions are in `added_functions.sql`, which is applied in the same transaction.

CREATE SEQUENCE lock_fencing_token_seq;

-- A process that holds or waits. It renews its heartbeat; who is silent for longer than its timeout
-- holds nothing any more.
CREATE TABLE lock_sessions (
    session_id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    machine VARCHAR(200) NOT NULL,
    process VARCHAR(100) NOT NULL,
    timeout_us BIGINT NOT NULL,
    started_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT clock_timestamp(),
    heartbeat_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT clock_timestamp()
);

-- Rows come and go at the rate of locks; a vacuum that waits for a share of the table or naps in
-- between would never catch up. "C" compares bytes, which is all that is needed.
CREATE TABLE distributed_locks (
    lock_id VARCHAR(320) COLLATE "C" PRIMARY KEY,
    resource_id VARCHAR(256) COLLATE "C" NOT NULL,
    lock_type VARCHAR(20) COLLATE "C" NOT NULL,
    holder_id VARCHAR(128) COLLATE "C" NOT NULL,
    coordination_id VARCHAR(128),
    acquired_at TIMESTAMP WITH TIME ZONE DEFAULT CURRENT_TIMESTAMP,
    expires_at TIMESTAMP WITH TIME ZONE NOT NULL,
    renewed_at TIMESTAMP WITH TIME ZONE DEFAULT CURRENT_TIMESTAMP,
    metadata JSONB,

    session_id BIGINT NOT NULL,
    wait_id VARCHAR(128) COLLATE "C" NOT NULL,
    fencing_token BIGINT NOT NULL,
    working_since TIMESTAMP WITH TIME ZONE NOT NULL,
    is_protected BOOLEAN NOT NULL,

    CONSTRAINT valid_lock_type CHECK (lock_type IN (
        'exclusive', 'shared', 'intent_exclusive', 'intent_shared'
    ))
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0
);

CREATE TABLE lock_wait_queue (
    wait_id VARCHAR(128) COLLATE "C" PRIMARY KEY,
    resource_id VARCHAR(256) COLLATE "C" NOT NULL,
    lock_type VARCHAR(20) COLLATE "C" NOT NULL,
    requester_id VARCHAR(128) COLLATE "C" NOT NULL,
    coordination_id VARCHAR(128),
    requested_at TIMESTAMP WITH TIME ZONE DEFAULT CURRENT_TIMESTAMP,
    timeout_at TIMESTAMP WITH TIME ZONE NOT NULL,
    position_in_queue BIGSERIAL NOT NULL,
    metadata JSONB,

    session_id BIGINT NOT NULL,
    lease_us BIGINT,
    working_since TIMESTAMP WITH TIME ZONE NOT NULL,
    is_protected BOOLEAN NOT NULL,
    -- Set when it was chosen as a deadlock's victim; from then on it waits for nothing.
    deadlock TEXT,

    CONSTRAINT valid_lock_type CHECK (lock_type IN (
        'exclusive', 'shared', 'intent_exclusive', 'intent_shared'
    ))
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0
);

CREATE INDEX idx_distributed_locks_resource_id ON distributed_locks(resource_id);
-- Locks without a lease hold until 'infinity'.
CREATE INDEX idx_distributed_locks_expires_at ON distributed_locks(expires_at)
    WHERE expires_at <> 'infinity';
CREATE INDEX idx_distributed_locks_holder_id ON distributed_locks(holder_id);
CREATE INDEX idx_lock_wait_queue_resource_id ON lock_wait_queue(resource_id);
CREATE INDEX idx_lock_wait_queue_timeout_at ON lock_wait_queue(timeout_at);

-- Gray's matrix, turned around.
CREATE FUNCTION unanimity_lock_conflict(one text, other text) RETURNS boolean
LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE one
        WHEN 'exclusive' THEN true
        WHEN 'shared' THEN other IN ('exclusive', 'intent_exclusive')
        WHEN 'intent_exclusive' THEN other IN ('exclusive', 'shared')
        ELSE other = 'exclusive'
    END
$$;

CREATE FUNCTION unanimity_lock_serialise(p_resources text[]) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(key) FROM (
        SELECT DISTINCT hashtextextended(resource, 4077) AS key
        FROM unnest(p_resources) AS resource ORDER BY 1
    ) AS keys;
END $$;

-- Who stands in the way of a claim, for people.
CREATE FUNCTION unanimity_lock_blockers(p_resource text, p_requester text, p_mode text)
RETURNS text
LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        SELECT string_agg('''' || c.requester || ''' (' || c.kind || c.mode || ')', ', ') FROM (
            SELECT d.holder_id AS requester, '' AS kind, d.lock_type AS mode
            FROM distributed_locks d WHERE d.resource_id = p_resource
            AND d.holder_id <> p_requester AND unanimity_lock_conflict(d.lock_type, p_mode)
            UNION ALL
            SELECT q.requester_id, 'waiting, ', q.lock_type
            FROM lock_wait_queue q WHERE q.resource_id = p_resource AND q.deadlock IS NULL
            AND q.requester_id <> p_requester AND unanimity_lock_conflict(q.lock_type, p_mode)
            LIMIT 3
        ) AS c
    );
END $$;

-- All locks of a requester.
CREATE FUNCTION unanimity_lock_release_all(p_session bigint, p_requester text)
RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    resources text[];
BEGIN
    SELECT coalesce(array_agg(DISTINCT d.resource_id::text), '{}') INTO resources
        FROM distributed_locks d WHERE d.holder_id = p_requester;
    PERFORM unanimity_lock_serialise(resources);
    RETURN QUERY DELETE FROM distributed_locks d
        WHERE d.holder_id = p_requester AND d.resource_id = ANY (resources)
        RETURNING 'r', d.lock_id::text, NULL::bigint, NULL::timestamptz, NULL;
    RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
        FROM unnest(resources) AS f(resource), unanimity_lock_grant(f.resource, p_session) g
        WHERE EXISTS (SELECT FROM lock_wait_queue q WHERE q.resource_id = f.resource);
END $$;

-- Ends a session: its locks and waits go with it. Called again until kind m (more) is not told.
CREATE FUNCTION unanimity_lock_end(p_session bigint)
RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    resources text[];
BEGIN
    DELETE FROM lock_sessions s WHERE s.session_id = p_session;
    SELECT coalesce(array_agg(f.resource), '{}') INTO resources FROM (
        SELECT d.resource_id::text FROM distributed_locks d WHERE d.session_id = p_session
        UNION SELECT q.resource_id::text FROM lock_wait_queue q WHERE q.session_id = p_session
        LIMIT 256
    ) AS f(resource);
    RETURN QUERY SELECT * FROM unanimity_lock_clear(0, resources);
    IF cardinality(resources) = 256 THEN
        RETURN QUERY SELECT 'm', NULL, NULL::bigint, NULL::timestamptz, NULL;
    END IF;
END $$;

-- Removes what is over by its lease or with its session. p_gone are sessions whose process is seen
-- to have ended. With p_full it looks at every lock, also at those that a wish on its way left to a
-- session that is over. Kind m: there is more to remove.
CREATE FUNCTION unanimity_lock_sweep(p_session bigint, p_gone bigint[], p_full boolean)
RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    resources text[];
    is_full boolean := p_full;
BEGIN
    IF NOT pg_try_advisory_xact_lock(hashtextextended('unanimity_lock_sweep', 0)) THEN
        RETURN;
    END IF;
    DELETE FROM lock_sessions s WHERE s.session_id <> p_session AND (
        s.heartbeat_at + s.timeout_us * interval '1 microsecond' < clock_timestamp()
        OR s.session_id = ANY (p_gone) AND pg_try_advisory_xact_lock(
            hashtextextended('unanimity_lock_session ' || s.session_id, 0)
        )
    );
    is_full := is_full OR FOUND;
    SELECT coalesce(array_agg(f.resource), '{}') INTO resources FROM (
        SELECT d.resource_id::text FROM distributed_locks d
        WHERE d.expires_at <> 'infinity' AND d.expires_at <= clock_timestamp()
        UNION SELECT d.resource_id::text FROM distributed_locks d
        WHERE is_full AND NOT EXISTS (
            SELECT FROM lock_sessions s WHERE s.session_id = d.session_id
        )
        UNION SELECT q.resource_id::text FROM lock_wait_queue q
        WHERE is_full AND NOT EXISTS (
            SELECT FROM lock_sessions s WHERE s.session_id = q.session_id
        )
        LIMIT 256
    ) AS f(resource);
    IF cardinality(resources) > 0 THEN
        RETURN QUERY SELECT * FROM unanimity_lock_clear(p_session, resources);
    END IF;
    IF cardinality(resources) = 256 THEN
        RETURN QUERY SELECT 'm', NULL, NULL::bigint, NULL::timestamptz, NULL;
    END IF;
END $$;

-- Refuses a deadlock's victim: its waits for this resource get the mark. Kind d: refused.
CREATE FUNCTION unanimity_lock_refuse(
    p_session bigint, p_requester text, p_resource text, p_mark text
) RETURNS TABLE (kind text, id text, token bigint, at timestamptz, told text)
LANGUAGE plpgsql AS $$
DECLARE
    r record;
BEGIN
    PERFORM unanimity_lock_serialise(ARRAY[p_resource]);
    FOR r IN
        UPDATE lock_wait_queue q SET deadlock = p_mark
        WHERE q.resource_id = p_resource AND q.requester_id = p_requester AND q.deadlock IS NULL
        RETURNING q.wait_id, q.session_id
    LOOP
        PERFORM pg_notify('unanimity_lock_' || r.session_id, 'deadlock ' || r.wait_id);
        kind := 'd';
        id := r.wait_id;
        RETURN NEXT;
    END LOOP;
    RETURN QUERY SELECT 'g', g.wait, g.token, g.at, NULL
        FROM unanimity_lock_grant(p_resource, p_session) g;
END $$;
