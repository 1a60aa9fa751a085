"""Masking, with generated inputs: each secret is hidden, and ordinary text is not."""

from __future__ import annotations

import json
import random
import string
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import httpx
import pytest

import suite
from unanimity import PostgresStore
from unanimity._values.errors import error_from_record, record_of_error
from unanimity._values.masking.credentials import masked_message
from unanimity._values.tracebacks import Report, report_of
from unanimity._views.masked import masked

NAMES = ("password", "db_password", "api_key", "client_secret", "access_token", "passphrase")
PHRASES = (
    "must have at least 8 characters",
    "field required",
    "This field is required.",
    "can't be blank",
    "too short",
    "required",
    "missing, check the settings",
)


def cases() -> Iterator[tuple[str, str]]:
    """Yield names and secrets. Each secret has 'Zq7' at both ends, which no escape changes."""
    chance = random.Random(suite.seed())
    for _ in suite.budgeted(range(suite.sized(gate=12, long=500)), 5):
        letters = chance.choices(string.ascii_letters + string.punctuation + " é", k=12)
        yield chance.choice(NAMES), f"Zq7{''.join(letters[: chance.randrange(13)])}Zq7"


def report(held: object, message: object) -> Report:
    """Describe an error whose code holds a value in a variable with an ordinary name."""

    def fail(anything: object) -> None:
        raise ValueError(message)

    try:
        fail(held)
    except ValueError as error:
        return report_of(error)
    raise AssertionError("nothing was raised")


def header(name: str) -> str:
    return f"x-{name.replace('_', '-')}"


def option(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def with_slot(name: str, secret: str) -> object:
    made = type("Client", (), {"__slots__": (name, "unset")})()
    setattr(made, name, secret)
    return made


PRINTED = {
    "option": lambda name, secret: ["mysql", option(name), secret, "shop"],
    "byte headers": lambda name, secret: [(b"a", b"b"), (header(name).encode(), secret.encode())],
    "headers": lambda name, secret: [(header(name), secret), ("accept", "shop")],
    "byte keys": lambda name, secret: {header(name).encode(): secret.encode()},
    "dict": lambda name, secret: {name: secret},
}
HELD = {
    **PRINTED,
    "joined option": lambda name, secret: ["mysql", f"{option(name)}={secret}"],
    "attribute": lambda name, secret: SimpleNamespace(**{f"_{name}": secret}),
    "inner attribute": lambda name, secret: SimpleNamespace(a=SimpleNamespace(**{name: secret})),
    "class attribute": lambda name, secret: type("Client", (), {name: secret})(),
    "slot": with_slot,
    "form": lambda name, secret: {name: [secret]},
    "credentials": lambda name, secret: {"credentials": {"region": "eu-west-1", "pass": secret}},
    "by user": lambda name, secret: {"passwords": {"user": secret}},
}


@pytest.mark.parametrize("form", HELD)
def test_a_secret_that_the_code_holds_is_masked(form: str) -> None:
    for name, secret in cases():
        found = report(HELD[form](name, secret), f"rejected {secret} in eu-west-1")
        assert found.message == "rejected *** in eu-west-1" and "Zq7" not in found.traceback


@pytest.mark.parametrize("form", PRINTED)
def test_a_secret_that_only_the_message_has_is_masked(form: str) -> None:
    for name, secret in cases():
        value = PRINTED[form](name, secret)
        texts = [repr(value), str(subprocess.CalledProcessError(1, value))]
        texts += [] if "byte" in form else [json.dumps(value)]
        for text in texts:
            shown = masked_message(text)
            assert "Zq7" not in shown and shown.count("shop") == text.count("shop"), text


@pytest.mark.parametrize("form", [*PRINTED, "joined option"])
def test_a_secret_in_a_displayed_value_is_masked(form: str) -> None:
    for name, secret in cases():
        assert "Zq7" not in repr(masked(HELD[form](name, secret)))


@pytest.mark.parametrize("form", ["{}: {}", "{}: {} user: ann", "run --{} {}", "run --{} {} -v"])
@pytest.mark.parametrize("secret", ["swordfish", "hunter2", "SwordFish", "required1"])
def test_a_single_word_after_a_name_is_masked(form: str, secret: str) -> None:
    assert masked_message(form.format("password", secret)) == form.format("password", "***")


def test_text_about_a_credential_is_unchanged() -> None:
    for name in NAMES:
        errors = {name: ["This field is required."]}
        fields = (name, "region_name")
        texts = [f"{name}: {phrase}" for phrase in PHRASES]
        texts += [f"{option(name)} is required", f"missing: {fields}", f"missing: {[*fields]}"]
        texts += [str(errors), str(["psql", option(name), "--host", "db-1.example"])]
        for text in texts:
            assert report([errors, {"fields": fields}], text).message == text


def test_the_search_of_attributes_runs_no_property() -> None:
    calls = []
    spy = property(calls.append)
    lazy = type("Lazy", (), {"api_key": spy, "__dict__": spy})()
    assert report(lazy, "plain").message == "plain" and not calls


def test_the_secrets_of_stores_and_of_the_environment_are_masked(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("SHOP_API_KEY", "Zq7-variable")
    monkeypatch.setenv("PWD", str(tmp_path))
    PostgresStore(f"postgresql://ann:Zq7%2Furl@/shop?host={tmp_path}")
    PostgresStore(f"host={tmp_path} password='Zq7 quoted'")
    found = report(None, f"Zq7-variable Zq7/url Zq7 quoted {tmp_path}")
    assert found.message == f"*** *** *** {tmp_path}"


@pytest.mark.parametrize("name", ["object_key", "sort-key", "partitionKey", "page_token"])
def test_a_program_reads_a_response_as_it_was_sent(name: str) -> None:
    link = "https://ann@files.example/invoice-7?key=a&signature=abcdefg"
    query = {name: "invoice-7", "key": "Zq7hunter"}
    headers = {f"x-{name}": "invoice-7", "x-vendor-key": "Zq7vendor"}
    request = httpx.Request("PUT", "https://files.example", params=query, headers=headers)
    sent = httpx.Response(409, headers={"location": link}, json=[link], request=request)
    record = record_of_error(httpx.HTTPStatusError("taken", request=request, response=sent))
    response = error_from_record(record, Exception).response
    assert response.json() == [response.headers["location"]] == [link] and "Zq7" not in repr(record)


@pytest.mark.parametrize("name", ["stripe_key", "vendor-key", "secret_id", "api_key_id"])
def test_a_possible_credential_is_masked_except_in_the_response(name: str) -> None:
    url = f"https://pay.example/?{name}=Zq7query"
    request = httpx.Request("GET", url, headers={name: "Zq7header"})
    sent = httpx.Response(401, text="Zq7query?", request=request)
    error = httpx.HTTPStatusError(f"{url}: Zq7query Zq7header", request=request, response=sent)
    record = record_of_error(error)
    assert error_from_record(record, Exception).response.text == "Zq7query?"
    assert repr(record).count("Zq7") == 1
    assert "Zq7" not in report_of(error).message + masked_message(url) + masked(url)


@pytest.mark.parametrize(
    "holder", [dict, lambda it: [*it.values()], lambda it: SimpleNamespace(a=it)]
)
def test_the_search_does_not_grow_with_the_data(holder) -> None:
    def count_calls(size: int) -> int:
        held, events = holder({f"c{n}": {"name": "Ann"} for n in range(size)}), []
        sys.setprofile(lambda *_: events.append(None))
        try:
            report(held, "declined")
        finally:
            sys.setprofile(None)
        return len(events)

    assert count_calls(30) >= count_calls(3_000)
