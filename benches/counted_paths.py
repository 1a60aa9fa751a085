"""The paths that `cases/replies.py` runs for `counts.py`, and how often. Data only."""

WARM_UP = 15
OPERATIONS = 55
ON_THE_LOOP = (
    "bridge: a reply",
    "bridge: a lock taken and released",
    "transaction: a block over two native stores",
    "transaction: a request over two Python stores",
    "workflow: a number",
    "workflow: an order",
)

TABLES_OPERATIONS = 200
TABLES = {
    "tables: a transaction": "transaction: a block over two native stores",
    "tables: a workflow with a number": "workflow: a number",
    "tables: a workflow with an order": "workflow: an order",
}
"""The path that writes the records of each."""
