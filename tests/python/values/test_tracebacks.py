"""The text of a traceback: what it includes, what it omits, and its size."""

from __future__ import annotations

import sys
import traceback
from urllib.parse import quote, quote_plus

import httpx
import pytest

from unanimity import durable
from unanimity._values import tracebacks
from unanimity._values.errors import rebuilt_error, record_of_error
from unanimity._values.masking.credentials import masked_message, secrets_in_value
from unanimity._values.tracebacks import TEXT_MAX, attach_traceback, report_of
from unanimity._views.masked import masked
from unanimity._workflows.client.run_description import _without

needs_groups = pytest.mark.skipif(sys.version_info < (3, 11), reason="platform: no groups")


def raised(function, *args) -> BaseException:
    try:
        function(*args)
    except BaseException as error:
        return error
    raise AssertionError("nothing was raised")


def throw(error):
    raise error


def look_up():
    local = "the value of a " + "local variable"
    return {}[len(local)]


def with_cause():
    try:
        look_up()
    except KeyError as error:
        raise ValueError("two\nlines") from error


def with_context():
    try:
        with_cause()
    except ValueError:
        int("x")


def without_context():
    try:
        look_up()
    except KeyError:
        raise ValueError from None


@pytest.mark.parametrize("function", [look_up, with_cause, with_context, without_context])
def test_the_text_is_what_python_prints(function) -> None:
    error = raised(function)
    assert report_of(error).traceback + "\n" == "".join(traceback.format_exception(error))
    assert "of a local" not in report_of(error).traceback


def ping(depth):
    return pong(depth + 1)


def pong(depth):
    return ping(depth + 1)


def chained(count: int) -> BaseException:
    error = raised(look_up)
    for number in range(count):
        outer = ValueError(f"link {number} " + "x" * 3_000)
        outer.__cause__, error = error, outer
    return error


def circular() -> BaseException:
    first, second = raised(look_up), ValueError("second")
    first.__cause__, second.__cause__ = second, first
    return second


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


@pytest.mark.parametrize(
    ("make", "wanted"),
    [
        (lambda: raised(ping, 0), "RecursionError"),
        (lambda: raised(throw, ValueError("y" * 20_000_000)), "in throw"),
        (lambda: raised(throw, ValueError("y\n" * 100_000)), "in throw"),
        (lambda: chained(500), "in look_up"),
        (lambda: chained(5_000), "link 4999"),
        (circular, "in look_up"),
        (lambda: raised(throw, Unprintable()), "<unprintable Unprintable>"),
        (lambda: raised(throw, ValueError("\0\x1b[2J\ud800")), "ValueError: \ufffd\ufffd[2J\ufffd"),
    ],
)
def test_any_error_has_a_bounded_traceback(make, wanted: str) -> None:
    text = report_of(make()).traceback
    assert len(text) <= TEXT_MAX and wanted in text


@needs_groups
def test_a_large_group_shows_each_kind_of_error() -> None:
    members = [raised(throw, ValueError(number)) for number in range(500)] + [raised(look_up)]
    group = ExceptionGroup("many", members)  # noqa: F821
    for _ in range(3):
        group = ExceptionGroup("outer", [group] * 20)  # noqa: F821
    text = report_of(group).traceback
    assert len(text) <= TEXT_MAX and "in look_up" in text and "more ---" in text


SECRET = "s3cr3t-" + "Value99"


@pytest.mark.parametrize(
    "form",
    [
        "cannot connect to postgresql://shop:{}@db/shop",
        "host=db password={} user=shop",
        "GET https://api.example.org/v1?api_key={}&page=2",
        "{{'Authorization': 'Bearer {}'}}",
        "rejected: Bearer {}",
        '{{"client_secret": "{}"}}',
        "Settings(access_token='{}')",
        "wrong password: {}",
        "Incorrect API key provided: sk-proj-{}",
    ],
)
def test_credentials_in_any_message_are_masked(form: str) -> None:
    cause = raised(throw, ConnectionError(form.format(SECRET)))
    error = raised(throw, ValueError("outer"))
    error.__cause__ = cause
    report = report_of(error)
    logged = "".join(traceback.format_exception(report.error))
    assert "ConnectionError" in logged and "***" in report.traceback
    assert SECRET not in report.traceback + logged + str(masked({"note": [str(cause)]}))


@pytest.mark.parametrize(
    "text",
    [
        "unexpected token: }",
        "max_tokens=512, page_token=abcdef",
        "KeyError: 'password'",
        "Basic authentication failed for ann@example.org at https://example.org:8080/ann@home",
    ],
)
def test_ordinary_messages_are_unchanged(text: str) -> None:
    assert masked_message(text) == text


def test_a_header_that_a_server_repeats_is_masked() -> None:
    request = httpx.Request("GET", "https://example.org", headers={"X-Api-Key": SECRET})
    error = raised(throw, ValueError(f"the server says that {SECRET} has expired"))
    error.__context__ = httpx.ConnectError("failed", request=request)
    assert SECRET not in report_of(error).traceback


@pytest.mark.parametrize("function", [look_up, with_cause, with_context])
def test_an_attached_traceback_is_printed_and_does_not_change_the_record(function) -> None:
    original = raised(function)
    record, text = record_of_error(original), report_of(original).traceback
    error = attach_traceback(rebuilt_error(record), text)
    assert text in "".join(traceback.format_exception(error))
    assert record_of_error(error) == record and vars(error) == {}
    again = report_of(raised(throw, error)).traceback
    assert "in throw" in again and again.count("in look_up") == 1


@pytest.mark.parametrize("secret", ["Zq81x/a+b= c", b"Zq81x/a+b=\xff"])
@pytest.mark.parametrize("form", [repr, ascii, quote, quote_plus])
def test_a_credential_is_found_in_each_form_that_a_message_prints(secret, form) -> None:
    printed = form(secret).removeprefix("b'").strip("'")
    assert printed in secrets_in_value({"password": secret})


def test_a_credential_that_is_also_a_folder_stays_in_the_path_of_a_frame() -> None:
    text = '  File "/srv/postgres/app.py", line 3, in login\nValueError: rejected postgres'
    assert _without({"postgres"}, text) == text.replace("rejected postgres", "rejected ***")


class Unbound:
    """Like a proxy for a request that is not being served."""

    @property
    def __class__(self):
        raise RuntimeError("no request")


class Unreadable(list):
    def __iter__(self):
        raise RuntimeError("it changed")


@pytest.mark.parametrize(("other", "shown"), [(Unbound, "rejected ***"), (Unreadable, "***")])
def test_a_variable_that_cannot_be_searched_reveals_no_credential(other, shown) -> None:
    def sign_in(unrelated, api_key):
        raise ValueError(f"rejected {api_key}")

    report = report_of(raised(lambda: sign_in(other(), SECRET)))
    assert report.message == shown and SECRET not in report.traceback


def test_the_input_of_a_call_is_found_in_any_frame_of_the_package() -> None:
    names: dict = {}
    source = "def renamed(function, anything): function(anything['password'])"
    exec(compile(source, tracebacks.__file__, "exec"), names)
    error = raised(lambda: names["renamed"](int, {"password": "swordfish"}))
    assert "swordfish" not in report_of(error).message


def test_a_changed_environment_and_the_attributes_of_a_step_are_searched(monkeypatch):
    @durable.step
    async def ask() -> None: ...

    ask.api_key = "Zq7-of-the-step"
    for number in range(2):
        monkeypatch.setenv("MODEL_API_KEY", f"Zq7-number-{number}")
        try:
            raise ValueError(f"{ask.api_key} or Zq7-number-{number}")
        except ValueError as error:
            assert report_of(error).message == "*** or ***"
