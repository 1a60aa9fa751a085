-- Adds a type to a group, with its stored events, unless the group has handled or claimed an event
-- that follows one of those in its stream. The caller declares v_name, v_kind and v_earlier_max.
DECLARE
    v_earliest bigint;
    v_group bigint;
    v_firsts bigint[];
BEGIN
    -- Publications that follow this lock see the new type.
    SELECT greatest(last_position - v_earlier_max, 0) INTO v_earliest FROM bus_meta FOR UPDATE;
    INSERT INTO bus_groups (name) VALUES (v_name) ON CONFLICT DO NOTHING;
    SELECT group_id INTO v_group FROM bus_groups WHERE name = v_name;
    IF EXISTS (SELECT FROM bus_wishes WHERE group_id = v_group AND kind = v_kind) THEN
        RETURN;
    END IF;
    SELECT array_agg(head) INTO v_firsts FROM (
        SELECT min(e.position) AS head FROM bus_events e
        WHERE e.position > v_earliest AND v_kind IN (e.kind, '') AND NOT EXISTS (
            SELECT FROM bus_wishes w WHERE w.group_id = v_group
            AND w.kind IN (e.kind, '') AND w.since < e.position
        ) GROUP BY e.stream
    ) AS firsts;
    IF v_firsts IS NOT NULL AND EXISTS (SELECT FROM bus_wishes WHERE group_id = v_group) THEN
        -- With row locks, a claim that has begun would read its events without the new type.
        LOCK TABLE bus_lines IN EXCLUSIVE MODE;
        IF EXISTS (
            SELECT FROM unnest(v_firsts) AS f(head) JOIN bus_events e ON e.position = f.head
            JOIN bus_events later ON later.stream = e.stream AND later.position > e.position
            WHERE later.kind IN (SELECT kind FROM bus_wishes WHERE group_id = v_group)
            AND NOT EXISTS (
                SELECT FROM bus_lines l WHERE l.group_id = v_group AND l.stream = e.stream
                AND l.handled < later.position AND l.owner IS NULL OFFSET 0
            )
        ) THEN
            RETURN;
        END IF;
    END IF;
    INSERT INTO bus_lines AS l (group_id, stream, handled, head, kind)
        SELECT v_group, e.stream, e.position - 1, e.position, e.kind
        FROM unnest(v_firsts) AS f(head) JOIN bus_events e ON e.position = f.head
        ON CONFLICT (group_id, stream) DO UPDATE SET handled = least(l.handled, excluded.handled),
            kind = CASE WHEN excluded.head < l.head THEN excluded.kind ELSE l.kind END,
            head = least(l.head, excluded.head);
    INSERT INTO bus_wishes VALUES (v_group, v_kind, v_earliest);
    PERFORM pg_notify('unanimity_bus', '');
END;
