-- The durable bus, version 1. A line is what one group has not handled yet of one stream: it stands
-- here exactly while there is such an event, and belongs to at most one session (owner), whose
-- process alone hands its events over. Its next event is the first that was redriven, else the first
-- behind 'handled' that the group wishes for. 'head' and 'kind' tell that event's place and type,
-- 'deaths' how many owners ended while it was out.
--
-- Order of locks: the row of bus_meta, then lines in the order of group and stream. Publications go
-- one after the other, each in one statement, so that positions become visible in their order, and
-- each locks the lines of its streams, so that none is removed while it gets another event.
-- The other functions are in `added_late_groups.sql`, which is applied in the same transaction.

-- Positions are given in the transaction that publishes, and never again.
CREATE TABLE bus_meta (
    last_position BIGINT NOT NULL
) WITH (fillfactor = 10, autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0);
-- A publication rejects updates otherwise. A key would need an index entry for each update.
ALTER TABLE bus_meta REPLICA IDENTITY FULL;
INSERT INTO bus_meta VALUES (0);

-- A process. Its beat grows while it lives.
CREATE TABLE bus_sessions (
    session_id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    beat BIGINT NOT NULL DEFAULT 0,
    started_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT clock_timestamp()
);

-- "C" compares bytes, which is all that is needed.
CREATE TABLE bus_events (
    position BIGINT PRIMARY KEY,
    event_id TEXT COLLATE "C" NOT NULL UNIQUE,
    stream TEXT COLLATE "C" NOT NULL,
    kind TEXT COLLATE "C" NOT NULL,
    body TEXT NOT NULL,
    published_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT clock_timestamp()
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 20000,
    autovacuum_vacuum_cost_delay = 0
);
CREATE INDEX idx_bus_events_stream ON bus_events(stream, position);

-- A group with an owner is one subscription's own, and goes with that session.
CREATE TABLE bus_groups (
    group_id BIGINT GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name TEXT COLLATE "C" NOT NULL UNIQUE,
    owner BIGINT
);

-- What a group is told of, and from which position on; the empty kind is every kind.
CREATE TABLE bus_wishes (
    group_id BIGINT NOT NULL REFERENCES bus_groups(group_id) ON DELETE CASCADE,
    kind TEXT COLLATE "C" NOT NULL,
    since BIGINT NOT NULL,
    PRIMARY KEY (group_id, kind)
);
CREATE INDEX idx_bus_wishes_kind ON bus_wishes(kind);

-- Lines come and go at the rate of events. Without a reference to groups, whose check would lock a
-- row of them for each line; who removes a group removes its lines.
CREATE TABLE bus_lines (
    group_id BIGINT NOT NULL,
    stream TEXT COLLATE "C" NOT NULL,
    handled BIGINT NOT NULL,
    head BIGINT NOT NULL,
    kind TEXT COLLATE "C" NOT NULL,
    owner BIGINT,
    deaths INTEGER NOT NULL DEFAULT 0,
    PRIMARY KEY (group_id, stream)
) WITH (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0
);
CREATE INDEX idx_bus_lines_free ON bus_lines(group_id, head) WHERE owner IS NULL;
CREATE INDEX idx_bus_lines_owner ON bus_lines(owner) WHERE owner IS NOT NULL;

-- Parked events are whole here, so that retention need not ask for them.
CREATE TABLE bus_parked (
    group_id BIGINT NOT NULL REFERENCES bus_groups(group_id) ON DELETE CASCADE,
    event_id TEXT COLLATE "C" NOT NULL,
    position BIGINT NOT NULL,
    stream TEXT COLLATE "C" NOT NULL,
    kind TEXT COLLATE "C" NOT NULL,
    body TEXT NOT NULL,
    attempts INTEGER NOT NULL,
    message TEXT NOT NULL,
    parked_at TIMESTAMP WITH TIME ZONE NOT NULL DEFAULT clock_timestamp(),
    is_redriven BOOLEAN NOT NULL DEFAULT false,
    PRIMARY KEY (group_id, event_id)
);
CREATE INDEX idx_bus_parked_at ON bus_parked(parked_at);
CREATE INDEX idx_bus_parked_redriven ON bus_parked(group_id, stream, position) WHERE is_redriven;

-- Publishes in the order of the arrays; an id that is there already counts as published.
CREATE FUNCTION unanimity_bus_publish(
    p_ids text[], p_streams text[], p_kinds text[], p_bodies text[]
) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    v_last bigint;
    v_added bigint;
    v_made bigint;
BEGIN
    SELECT last_position INTO v_last FROM bus_meta FOR UPDATE;
    INSERT INTO bus_events (position, event_id, stream, kind, body)
        SELECT v_last + row_number() OVER (ORDER BY u.n), u.id, u.stream, u.kind, u.body
        FROM (
            SELECT DISTINCT ON (a.id) a.* FROM unnest(p_ids, p_streams, p_kinds, p_bodies)
                WITH ORDINALITY AS a(id, stream, kind, body, n) ORDER BY a.id, a.n
        ) AS u
        WHERE NOT EXISTS (SELECT FROM bus_events e WHERE e.event_id = u.id);
    GET DIAGNOSTICS v_added = ROW_COUNT;
    IF v_added = 0 THEN
        RETURN;
    END IF;
    UPDATE bus_meta SET last_position = v_last + v_added;
    -- The update that changes nothing locks the lines that are there.
    INSERT INTO bus_lines AS l (group_id, stream, handled, head, kind)
        SELECT DISTINCT ON (w.group_id, e.stream)
            w.group_id, e.stream, e.position - 1, e.position, e.kind
        FROM bus_events e JOIN bus_wishes w ON w.kind IN (e.kind, '')
        WHERE e.position > v_last ORDER BY w.group_id, e.stream, e.position
        ON CONFLICT (group_id, stream) DO UPDATE SET head = l.head WHERE false;
    GET DIAGNOSTICS v_made = ROW_COUNT;
    IF v_made > 0 THEN
        PERFORM pg_notify('unanimity_bus', '');
    END IF;
END $$;

-- Makes a group where it is missing, adds what it wishes for; its number.
CREATE FUNCTION unanimity_bus_join(p_name text, p_owner bigint, p_kind text) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    v_last bigint;
    v_group bigint;
BEGIN
    -- Behind this, publications see the wish.
    SELECT last_position INTO v_last FROM bus_meta FOR UPDATE;
    INSERT INTO bus_groups (name, owner) VALUES (p_name, p_owner) ON CONFLICT DO NOTHING;
    SELECT group_id INTO v_group FROM bus_groups WHERE name = p_name;
    INSERT INTO bus_wishes VALUES (v_group, coalesce(p_kind, ''), v_last) ON CONFLICT DO NOTHING;
    RETURN v_group;
END $$;

-- Removes a group with all that it has.
CREATE FUNCTION unanimity_bus_drop(p_group bigint) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM bus_meta FOR UPDATE;
    DELETE FROM bus_lines WHERE group_id = p_group;
    DELETE FROM bus_groups WHERE group_id = p_group;
END $$;

-- After a connection broke: takes the lines that the process holds and that are still its own or
-- nobody's, gives back those that it does not know of; those that it holds now.
CREATE FUNCTION unanimity_bus_reconcile(p_session bigint, p_groups bigint[], p_streams text[])
RETURNS TABLE (line_group bigint, line text)
LANGUAGE plpgsql AS $$
DECLARE
    v_groups bigint[];
    v_streams text[];
BEGIN
    PERFORM FROM bus_lines l WHERE l.owner = p_session ORDER BY l.group_id, l.stream FOR UPDATE;
    SELECT array_agg(l.group_id), array_agg(l.stream) INTO v_groups, v_streams FROM bus_lines l
        WHERE l.owner = p_session AND NOT EXISTS (
            SELECT FROM unnest(p_groups, p_streams) AS h(group_id, stream)
            WHERE h.group_id = l.group_id AND h.stream = l.stream
        );
    PERFORM unanimity_bus_give_back(p_session, v_groups, v_streams);
    IF v_groups IS NOT NULL THEN
        PERFORM pg_notify('unanimity_bus', '');
    END IF;
    RETURN QUERY
        WITH free AS (
            SELECT l.group_id, l.stream FROM bus_lines l
            JOIN unnest(p_groups, p_streams) AS h(group_id, stream)
            ON h.group_id = l.group_id AND h.stream = l.stream
            WHERE l.owner IS NULL OR l.owner = p_session
            ORDER BY l.group_id, l.stream FOR UPDATE OF l
        )
        UPDATE bus_lines l SET owner = p_session FROM free f
        WHERE l.group_id = f.group_id AND l.stream = f.stream
        RETURNING l.group_id, l.stream;
END $$;

-- Ends a session: its lines are free, its own groups gone. Of one that did not end by itself what
-- was out counts as a lost answer.
CREATE FUNCTION unanimity_bus_end(p_session bigint, p_is_dead boolean) RETURNS void
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM bus_meta FOR UPDATE;
    DELETE FROM bus_sessions WHERE session_id = p_session;
    PERFORM FROM bus_lines l WHERE l.owner = p_session ORDER BY l.group_id, l.stream FOR UPDATE;
    DELETE FROM bus_lines l USING bus_groups g
        WHERE g.owner = p_session AND l.group_id = g.group_id;
    DELETE FROM bus_groups WHERE owner = p_session;
    IF p_is_dead THEN
        UPDATE bus_lines SET deaths = deaths + 1 WHERE owner = p_session;
    END IF;
    PERFORM unanimity_bus_give_back(p_session, array_agg(l.group_id), array_agg(l.stream))
        FROM bus_lines l WHERE l.owner = p_session;
    PERFORM pg_notify('unanimity_bus', '');
END $$;

-- Puts a parked event at the front of its stream's line. False where there is none.
CREATE FUNCTION unanimity_bus_redrive(p_id text, p_name text) RETURNS boolean
LANGUAGE plpgsql AS $$
DECLARE
    v_last bigint;
    v_parked bus_parked;
BEGIN
    SELECT last_position INTO v_last FROM bus_meta FOR UPDATE;
    UPDATE bus_parked p SET is_redriven = true FROM bus_groups g
        WHERE g.name = p_name AND p.group_id = g.group_id AND p.event_id = p_id
        AND NOT p.is_redriven RETURNING p.* INTO v_parked;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    -- A line that somebody holds finds it when that one gives it back.
    INSERT INTO bus_lines AS l (group_id, stream, handled, head, kind)
        VALUES (v_parked.group_id, v_parked.stream, v_last, v_parked.position, v_parked.kind)
        ON CONFLICT (group_id, stream) DO UPDATE SET head = excluded.head, kind = excluded.kind
        WHERE l.owner IS NULL;
    PERFORM pg_notify('unanimity_bus', '');
    RETURN true;
END $$;
