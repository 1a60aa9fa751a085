"""The application's own work, which knows nothing about workflows. REPORTS names the folder."""

import os
import time
from datetime import datetime, timedelta
from pathlib import Path

FOLDER = Path(os.environ.get("REPORTS", "reports"))


def render(report: str) -> str:
    time.sleep(1)  # stands for the real work
    FOLDER.mkdir(exist_ok=True)
    path = FOLDER / f"{report}.txt"
    path.write_text(f"This is the report {report}.\n")
    return str(path)


async def announce(report: str) -> None:
    print(f"the report {report} is ready", flush=True)


def remove_old(at: datetime) -> None:
    for path in FOLDER.glob("*.txt"):
        if path.stat().st_mtime < (at - timedelta(days=30)).timestamp():
            path.unlink(missing_ok=True)
