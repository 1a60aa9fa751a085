"""No way out of the console shows more than its pages, and a session ends on the server."""

import json
import re
import urllib.request

from operating.console_service import TOKEN, running_service
from operating.control_requests import get
from unanimity import MemoryStore, durable

PASSWORD, READING = "-".join(["maple", "otter", "4711"]), "a token that only reads"


@durable.workflow(name="sign_in_with_a_password")
async def sign_in(user, password):
    return {"user": user, "token": password}


def test_no_response_has_a_password_that_the_pages_mask(tmp_path):
    async def work(service):
        async with service.transaction("one", metadata={"api_key": PASSWORD}) as tx:
            tx.on("users").put("ann", {"city": "Oslo", "password": PASSWORD})
            tx.on("users").put("dsn", f"postgresql://ann:{PASSWORD}@db/shop")
        for id, workflow in (("two", sign_in), ("three", durable.remote(sign_in.name))):
            await (await service.start_workflow(workflow, "ann", PASSWORD, id=id)).result()

    stores, reader = {"users": MemoryStore()}, {"Authorization": f"Bearer {READING}"}
    with running_service(tmp_path / "j.db", stores, workflows=[sign_in], read_token=READING) as it:
        it.run(work(it.service))
        pages = [f"coordination?id={id}" for id in ("one", "two", "three")]
        for path in ("", "coordinations", "workflows", "history.csv", "history.jsonl", *pages):
            status, body = get(f"{it.url}/{path}", **reader)
            assert status == 200 and PASSWORD not in body, path
        lines = get(f"{it.url}/history.jsonl", **reader)[1].splitlines()
        assert json.loads(lines[-1])["operations"][0]["value"] == {
            "city": "Oslo",
            "password": "***",
        }
        found = [get(f"{it.url}/history.jsonl?q={q}", **reader)[1] for q in ("Oslo", PASSWORD[:8])]
        assert [len(body.splitlines()) for body in found] == [1, 0]
        for method in ("describe", "read_run", "history"):
            assert get(f"{it.url}/api/{method}", b"{}", **reader)[0] == 403


def test_logging_out_ends_that_session_and_no_other(tmp_path):
    def log_in(url):
        with urllib.request.urlopen(f"{url}/enter", f"token={TOKEN}".encode(), 30) as response:
            cookie, base = re.match(r"(.*?); Path=(.*?);", response.headers["Set-Cookie"]).groups()
        return f"{url}{base}", cookie

    with running_service(tmp_path / "j.db", {}) as it:
        (url, one), (_, other) = log_in(it.url), log_in(it.url)
        assert get(f"{url}/stuck", Cookie=one)[0] == 200
        assert "You are logged out" in get(f"{url}/leave", b"", Cookie=one)[1]
        assert [get(f"{url}/stuck", Cookie=cookie)[0] for cookie in (one, other)] == [401, 200]
