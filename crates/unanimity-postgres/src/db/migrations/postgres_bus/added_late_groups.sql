-- Added to version 1 of the durable bus, which works without it too. Processes of version 0.1.0 use
-- the same functions, and do not call the new one. A later release made the same a version 2, with an
-- index and a function of other names, so that it can still do so here.
--
-- A group that subscribes to a type for the first time is told of the events of that type that are
-- still kept. Those of a group that has handled other types before are
-- copied to bus_parked as if they had been redriven, because their places may lie before 'handled'.
-- So the next event of a line is the one with the lowest position, redriven or not.

-- What is asked for each event is found by an index, however many events and lines are kept.
-- The other index of free lines, of all kinds, would seem as good to the planner: so that it does
-- not match, this one says in other words that nobody owns a line.
CREATE INDEX IF NOT EXISTS idx_bus_lines_free_of_kind ON bus_lines(group_id, kind, head) WHERE num_nulls(owner) = 1;

-- Makes a group where it is missing, adds what it wishes for; its number. Of a type that it did not
-- ask for before it is told of the events behind a position, or else of so many of the newest.
CREATE OR REPLACE FUNCTION unanimity_bus_subscribe(
    p_name text, p_owner bigint, p_kind text, p_earlier_max bigint, p_behind bigint
) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    v_last bigint;
    v_earliest bigint;
    v_group bigint;
    v_kind text := coalesce(p_kind, '');
    v_has_wishes boolean;
    v_copied bigint;
BEGIN
    -- Behind this, publications see the wish.
    SELECT last_position INTO v_last FROM bus_meta FOR UPDATE;
    INSERT INTO bus_groups (name, owner) VALUES (p_name, p_owner) ON CONFLICT DO NOTHING;
    SELECT group_id INTO v_group FROM bus_groups WHERE name = p_name;
    IF EXISTS (SELECT FROM bus_wishes WHERE group_id = v_group AND kind = v_kind) THEN
        RETURN v_group;
    END IF;
    -- A position that does not exist yet was given before an older state was brought back.
    v_earliest := CASE WHEN p_behind <= v_last THEN p_behind
        ELSE greatest(v_last - p_earlier_max, 0) END;
    v_has_wishes := EXISTS (SELECT FROM bus_wishes WHERE group_id = v_group);
    IF v_earliest >= v_last THEN
        NULL;
    ELSIF NOT v_has_wishes THEN
        INSERT INTO bus_lines (group_id, stream, handled, head, kind)
            SELECT DISTINCT ON (e.stream) v_group, e.stream, e.position - 1, e.position, e.kind
            FROM bus_events e WHERE e.position > v_earliest AND v_kind IN (e.kind, '')
            ORDER BY e.stream, e.position;
    ELSE
        INSERT INTO bus_parked (group_id, event_id, position, stream, kind, body, attempts, message,
                is_redriven)
            SELECT v_group, e.event_id, e.position, e.stream, e.kind, e.body, 0, '', true
            FROM bus_events e WHERE e.position > v_earliest AND v_kind IN (e.kind, '')
            AND NOT EXISTS (
                SELECT FROM bus_wishes w WHERE w.group_id = v_group
                AND w.kind IN (e.kind, '') AND w.since < e.position
            ) ON CONFLICT DO NOTHING;
        GET DIAGNOSTICS v_copied = ROW_COUNT;
        IF v_copied > 0 THEN
            -- A line that somebody holds finds them when that one gives it back.
            INSERT INTO bus_lines AS l (group_id, stream, handled, head, kind)
                SELECT DISTINCT ON (p.stream) v_group, p.stream, v_last, p.position, p.kind
                FROM bus_parked p WHERE p.group_id = v_group AND p.is_redriven
                ORDER BY p.stream, p.position
                ON CONFLICT (group_id, stream) DO UPDATE
                SET head = excluded.head, kind = excluded.kind
                WHERE l.owner IS NULL AND excluded.head < l.head;
        END IF;
    END IF;
    INSERT INTO bus_wishes
        VALUES (v_group, v_kind, CASE WHEN v_has_wishes THEN v_last ELSE v_earliest END);
    PERFORM pg_notify('unanimity_bus', '');
    RETURN v_group;
END $$;

-- Frees a session's lines, or removes those with nothing left to handle. The caller has locked them
-- in an earlier statement, so that this one sees what was published before.
CREATE OR REPLACE FUNCTION unanimity_bus_give_back(
    p_session bigint, p_groups bigint[], p_streams text[]
) RETURNS void
LANGUAGE sql AS $$
    WITH ended AS (
        SELECT l.group_id, l.stream, l.handled
        FROM unnest(p_groups, p_streams) AS r(group_id, stream)
        JOIN bus_lines l ON l.group_id = r.group_id AND l.stream = r.stream
        WHERE l.owner = p_session
    ), next AS (
        SELECT d.group_id, d.stream, n.position, n.kind FROM ended d LEFT JOIN LATERAL (
            SELECT * FROM (
                (SELECT p.position, p.kind FROM bus_parked p
                 WHERE p.group_id = d.group_id AND p.stream = d.stream AND p.is_redriven
                 ORDER BY p.position LIMIT 1)
                UNION ALL
                (SELECT e.position, e.kind FROM bus_events e
                 WHERE e.stream = d.stream AND e.position > d.handled AND EXISTS (
                     SELECT FROM bus_wishes w WHERE w.group_id = d.group_id
                     AND w.kind IN (e.kind, '') AND w.since < e.position
                 ) ORDER BY e.position LIMIT 1)
            ) AS both_kinds ORDER BY position LIMIT 1
        ) AS n ON true
    ), gone AS (
        DELETE FROM bus_lines l USING next n
        WHERE l.group_id = n.group_id AND l.stream = n.stream AND n.position IS NULL
    )
    UPDATE bus_lines l SET head = n.position, kind = n.kind, owner = NULL FROM next n
    WHERE l.group_id = n.group_id AND l.stream = n.stream AND n.position IS NOT NULL
$$;

-- Records the results of a session's lines, and then claims lines for its members. Reports about
-- lines that it no longer owns are ignored. A line without a deliverable event has no position.
CREATE OR REPLACE FUNCTION unanimity_bus_turn(
    p_session bigint,
    p_groups bigint[], p_streams text[], p_handled bigint[], p_last boolean[],
    p_redriven_groups bigint[], p_redriven_ids text[],
    p_park_groups bigint[], p_park_ids text[], p_park_attempts integer[], p_park_messages text[],
    p_claim_groups bigint[], p_claim_kinds text[], p_claim_lines integer[],
    p_claim_portions integer[]
) RETURNS TABLE (
    place integer, line text, event_position bigint, event_id text, event_kind text,
    event_body text, is_redriven boolean, deaths integer
)
LANGUAGE plpgsql AS $$
#variable_conflict use_column
BEGIN
    IF cardinality(p_park_ids) + cardinality(p_redriven_ids) = 0 THEN
        -- A report or claim that a crash of the server undoes is made again.
        PERFORM set_config('synchronous_commit', 'off', true);
    END IF;
    IF cardinality(p_groups) > 0 THEN
        PERFORM FROM bus_lines l JOIN unnest(p_groups, p_streams) AS r(group_id, stream)
            ON l.group_id = r.group_id AND l.stream = r.stream
            WHERE l.owner = p_session ORDER BY l.group_id, l.stream FOR UPDATE OF l;
        UPDATE bus_lines l SET handled = r.handled, deaths = 0
            FROM unnest(p_groups, p_streams, p_handled) AS r(group_id, stream, handled)
            WHERE l.group_id = r.group_id AND l.stream = r.stream AND l.owner = p_session
            AND r.handled > l.handled;
        IF cardinality(p_redriven_ids) > 0 THEN
            DELETE FROM bus_parked p
                USING unnest(p_redriven_groups, p_redriven_ids) AS d(group_id, id), bus_lines l
                WHERE p.group_id = d.group_id AND p.event_id = d.id AND l.group_id = p.group_id
                AND l.stream = p.stream AND l.owner = p_session;
            UPDATE bus_lines l SET deaths = 0
                FROM unnest(p_groups, p_streams) AS r(group_id, stream)
                WHERE l.group_id = r.group_id AND l.stream = r.stream AND l.owner = p_session;
        END IF;
        IF cardinality(p_park_ids) > 0 THEN
            INSERT INTO bus_parked AS p (group_id, event_id, position, stream, kind, body, attempts,
                    message)
                SELECT a.group_id, a.id, f.position, f.stream, f.kind, f.body, a.attempts, a.message
                FROM unnest(p_park_groups, p_park_ids, p_park_attempts, p_park_messages)
                    AS a(group_id, id, attempts, message)
                CROSS JOIN LATERAL (
                    SELECT o.position, o.stream, o.kind, o.body FROM bus_parked o
                        WHERE o.group_id = a.group_id AND o.event_id = a.id
                    UNION ALL
                    SELECT e.position, e.stream, e.kind, e.body FROM bus_events e
                        WHERE e.event_id = a.id
                    LIMIT 1
                ) AS f
                JOIN bus_lines l ON l.group_id = a.group_id AND l.stream = f.stream
                WHERE l.owner = p_session
                ON CONFLICT (group_id, event_id) DO UPDATE SET attempts = excluded.attempts,
                    message = excluded.message, parked_at = clock_timestamp(), is_redriven = false;
            UPDATE bus_lines l SET deaths = 0
                FROM unnest(p_groups, p_streams) AS r(group_id, stream)
                WHERE l.group_id = r.group_id AND l.stream = r.stream AND l.owner = p_session;
        END IF;
        PERFORM unanimity_bus_give_back(p_session, array_agg(r.group_id), array_agg(r.stream))
            FROM unnest(p_groups, p_streams, p_last) AS r(group_id, stream, is_last)
            WHERE r.is_last;
    END IF;
    FOR i IN 1 .. cardinality(p_claim_groups) LOOP
        RETURN QUERY
            -- Each has an index of its own; one of the two is never looked at.
            WITH of_any_kind AS (
                SELECT f.group_id, f.stream FROM bus_lines f
                WHERE p_claim_kinds[i] IS NULL
                AND f.group_id = p_claim_groups[i] AND f.owner IS NULL
                ORDER BY f.head LIMIT p_claim_lines[i] FOR UPDATE SKIP LOCKED
            ), of_one_kind AS (
                SELECT f.group_id, f.stream FROM bus_lines f
                WHERE p_claim_kinds[i] IS NOT NULL
                AND f.group_id = p_claim_groups[i] AND f.kind = p_claim_kinds[i]
                AND num_nulls(f.owner) = 1
                ORDER BY f.head LIMIT p_claim_lines[i] FOR UPDATE SKIP LOCKED
            ), free AS (
                SELECT * FROM of_any_kind UNION ALL SELECT * FROM of_one_kind
            ), mine AS (
                UPDATE bus_lines l SET owner = p_session FROM free f
                WHERE l.group_id = f.group_id AND l.stream = f.stream
                RETURNING l.group_id, l.stream, l.handled, l.head, l.deaths
            )
            SELECT i, m.stream, n.position, n.event_id, n.kind, n.body, n.place = 0,
                m.deaths
            FROM mine m LEFT JOIN LATERAL (
                SELECT * FROM (
                    (SELECT p.position, p.event_id, p.kind, p.body, 0 AS place FROM bus_parked p
                     WHERE p.group_id = m.group_id AND p.stream = m.stream AND p.is_redriven
                     ORDER BY p.position LIMIT p_claim_portions[i])
                    UNION ALL
                    (SELECT e.position, e.event_id, e.kind, e.body, 1 FROM bus_events e
                     WHERE e.stream = m.stream AND e.position > m.handled AND EXISTS (
                         SELECT FROM bus_wishes w WHERE w.group_id = m.group_id
                         AND w.kind IN (e.kind, '') AND w.since < e.position
                     ) ORDER BY e.position LIMIT p_claim_portions[i])
                ) AS both_kinds ORDER BY position LIMIT p_claim_portions[i]
            ) AS n ON true
            ORDER BY m.head, m.stream, n.position;
    END LOOP;
    -- What was given back and is not for the members of this session is for others'. Asked so that
    -- no index of free lines seems to help, which would be read whole.
    IF EXISTS (
        SELECT FROM unnest(p_groups, p_streams, p_last) AS r(group_id, stream, is_last)
        JOIN bus_lines l ON l.group_id = r.group_id AND l.stream = r.stream
        WHERE r.is_last AND coalesce(l.owner, 0) = 0
    ) THEN
        PERFORM pg_notify('unanimity_bus', '');
    END IF;
END $$;

-- Examines a batch of events after a position, and removes the old ones that every group has handled.
-- Returns the next position: 0 to start over, or null if another session is doing this.
CREATE OR REPLACE FUNCTION unanimity_bus_retain(
    p_after bigint, p_kept_us bigint, p_kept_max bigint, p_portion integer
) RETURNS bigint
LANGUAGE plpgsql AS $$
DECLARE
    v_oldest bigint;
    v_until bigint;
    v_seen bigint;
BEGIN
    IF NOT pg_try_advisory_xact_lock(hashtextextended('unanimity_bus_retain', 0)) THEN
        RETURN NULL;
    END IF;
    PERFORM set_config('synchronous_commit', 'off', true);
    SELECT last_position - p_kept_max INTO v_oldest FROM bus_meta;
    -- Times grow with positions, so the first that is too young ends the portion.
    SELECT max(position), count(*) INTO v_until, v_seen FROM (
        SELECT e.position, e.published_at FROM bus_events e WHERE e.position > p_after
        ORDER BY e.position LIMIT p_portion
    ) AS portion WHERE position <= v_oldest
        OR published_at < clock_timestamp() - p_kept_us * interval '1 microsecond';
    IF v_until IS NULL THEN
        RETURN 0;
    END IF;
    DELETE FROM bus_events e WHERE e.position > p_after AND e.position <= v_until AND NOT EXISTS (
        -- The offset keeps the order: a line is looked up for each group, there is no other index.
        SELECT FROM bus_groups g WHERE EXISTS (
            SELECT FROM bus_lines l WHERE l.group_id = g.group_id AND l.stream = e.stream
            AND l.handled < e.position OFFSET 0
        )
    );
    RETURN CASE WHEN v_seen < p_portion THEN 0 ELSE v_until END;
END $$;
