-- The index of workflow runs, added to version 1. Earlier releases ignore it, and the trigger removes
-- its rows for them too.

-- A checksum of each run's workflow, and one of each of its labels.
CREATE TABLE IF NOT EXISTS run_keys (
    checksum INTEGER NOT NULL,
    began INTEGER NOT NULL,
    number INTEGER NOT NULL,
    PRIMARY KEY (checksum, began, number)
) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS run_keys_number ON run_keys (number);

CREATE TRIGGER IF NOT EXISTS run_keys_removal AFTER DELETE ON coordinations BEGIN
    DELETE FROM run_keys WHERE number = OLD.number;
END;

-- The last start of the node (`opened.number`) that maintained the index.
CREATE TABLE IF NOT EXISTS run_keys_maintained (
    one INTEGER PRIMARY KEY CHECK (one = 1),
    start INTEGER NOT NULL
);

-- The state of each run, and the load of each queue. Some releases maintain only `run_keys`.
CREATE TABLE run_states (
    id TEXT PRIMARY KEY,
    workflow TEXT NOT NULL,
    state TEXT NOT NULL,
    began INTEGER NOT NULL,
    load TEXT
) WITHOUT ROWID;
CREATE INDEX run_states_state ON run_states (state, began);
CREATE INDEX run_states_workflow ON run_states (workflow, state, began);
CREATE INDEX run_states_load ON run_states (id) WHERE load IS NOT NULL;

CREATE TRIGGER run_states_removal AFTER DELETE ON coordinations BEGIN
    DELETE FROM run_states WHERE id = OLD.id;
END;

CREATE TABLE run_states_maintained (
    one INTEGER PRIMARY KEY CHECK (one = 1),
    start INTEGER NOT NULL
);
