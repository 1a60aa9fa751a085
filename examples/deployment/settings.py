"""What the web processes and the workers share. JOURNAL is the address of a PostgreSQL database."""

import os

from unanimity import CoordinationService


def make_service(workflows: list) -> CoordinationService:
    config = {"timeouts": {"drain_seconds": 20}}
    return CoordinationService(
        {}, journal=os.environ["JOURNAL"], workflows=workflows, config=config
    )
