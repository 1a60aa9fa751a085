"""A store that drafts and posts letters, and a saga with large results, for any release.

While the file `closed-ID-PAGE` exists, the store is unavailable for that page of that letter.
"""

from __future__ import annotations

import os
from pathlib import Path

from unanimity import OperationRequest, Participant, Saga
from upgrade.upgrade_workflows import note

PAGES = range(4)
FOREVER = 10**6

office = Participant("office")


def text_of(id: str, page: int) -> str:
    return f"{id} {page}\n" * 200


def attempt(id: str, page: int) -> None:
    note("pages", f"{id} {page} {os.getpid()}")
    if Path(f"closed-{id}-{page}").exists():
        raise ConnectionError("the office is closed")


@office.operation("post")
async def post(request: OperationRequest) -> None:
    attempt(request.operation["key"], request.operation["page"])


@office.operation("draft")
async def draft(request: OperationRequest) -> str:
    id, page = request.operation["key"], request.operation["page"]
    if list(request.context.values()) != [text_of(id, it) for it in range(page)]:
        note("errors", f"{id}: page {page} got changed results")
    attempt(id, page)
    return text_of(id, page)


def letter(id: str) -> Saga:
    saga = Saga(id)
    for page in PAGES:
        saga.step("office", "draft", {"key": id, "page": page}, compensation=None)
    return saga
