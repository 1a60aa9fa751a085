-- The index of workflow runs, added to version 1. Earlier releases ignore it, and the trigger removes
-- its rows for them too.

-- A checksum of each run's workflow, and one of each of its labels.
CREATE TABLE run_keys (
    checksum INTEGER NOT NULL,
    began INTEGER NOT NULL,
    number INTEGER NOT NULL,
    PRIMARY KEY (checksum, began, number)
) WITHOUT ROWID;
CREATE INDEX run_keys_number ON run_keys (number);

CREATE TRIGGER run_keys_removal AFTER DELETE ON coordinations BEGIN
    DELETE FROM run_keys WHERE number = OLD.number;
END;

-- The last start of the node (`opened.number`) that maintained the index.
CREATE TABLE run_keys_maintained (
    one INTEGER PRIMARY KEY CHECK (one = 1),
    start INTEGER NOT NULL
);
