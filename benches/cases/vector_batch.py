"""The default case of `vectors`, for the benchmark page. Runs in the clients' environment."""

from __future__ import annotations

import json
from argparse import Namespace

from measure import arguments
from vectors import measure

_SUBJECTS = {"unanimity": "unanimity", "Chroma alone": "client"}

if __name__ == "__main__":
    case = arguments(list(_SUBJECTS))
    given = Namespace(store="chroma", journal="file", form="doubles", count=case.count)
    row = measure(_SUBJECTS[case.subject], given)
    print(json.dumps({"cpu_us": row["CPU s"] * 1e6, "added_mb": row["added MB"]}))
