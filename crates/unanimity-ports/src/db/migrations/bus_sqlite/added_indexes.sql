-- Added to version 1 of the durable bus, whose other tables and rows stay as version 0.1.0 has them.
-- A later release made a version 2 with the same indexes under other names, so that it can still do
-- so here.
--
-- A group that subscribes to a type for the first time is told of the events of that type that are
-- still kept. Those of a group that has handled other types before are copied to bus_parked as if
-- they had been redriven, because their places may lie before 'handled'. So the next event of a line
-- is the one with the lowest position, redriven or not.

-- What is asked for each event is found by an index, however many events and lines are kept.
DROP INDEX IF EXISTS idx_bus_wishes_kind;
CREATE INDEX idx_bus_wishes_of_kind ON bus_wishes(kind);
CREATE INDEX idx_bus_lines_free_of_kind ON bus_lines(group_id, kind, head) WHERE owner IS NULL;
