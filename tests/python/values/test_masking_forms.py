"""Masking of text: the product of names, syntaxes, values and levels of escaping."""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable
from itertools import product

import pytest

import suite
from unanimity._values.masking.credentials import (
    is_secret_field,
    masked_message,
    masked_source,
    secrets_in_value,
    without_credentials,
)
from unanimity._views import masked as views
from unanimity._views.masked import SHORTENED, masked
from unanimity._views.shortened import shortened

STYLES: tuple[Callable[[list[str]], str], ...] = (
    "_".join,
    lambda words: "_".join(words).upper(),
    lambda words: "-".join(words).title(),
    lambda words: words[0] + "".join(map(str.title, words[1:])),
    lambda words: "".join(map(str.title, words)),
)
WORDS = ("password", "api key", "api keys", "access token", "client secret", "jwt", "cookie")
NAMES = [
    style(f"{prefix} {words} {suffix}".split())
    for style, prefix, words, suffix in product(STYLES, ("", "admin"), WORDS, ("", "prod", "2"))
] + ["PGPASSWORD", "apikey", "APIKey", "DB_PASS", "Authorization", "token"]

# N is a name, Q a string literal and W an unquoted value. "Zq7" marks each part of a secret.
LITERAL_SYNTAXES = (
    *("N=Q", "N = Q", "N: Q", "N := Q", "N => Q", "N == Q", "self.N = Q", "f(N=bQ, a=1)"),
    *("N: str = Q", "N: Optional[str] | None = Q", "os.environ['N'] = Q", "getenv('N', Q)"),
    *("{'N': Q}", '{"a":1,"N":Q}', "{b'N': bQ}", "[('N', Q)]", '[["a", "b"], ["N", Q]]'),
    *("environ.get('N', default=Q)", "env(key='N', default=Q, cast=str)", "getenv('N') or Q"),
    *("{'name': 'N', 'value': Q}", "Variable(name='N', value=Q)"),
    *("['run', '--N', Q]", "run --N Q", "N=Secret(Q)", "N=lib.Secret(value=Q)", "Secret(Q)"),
    *("{'N': ['a', Q]}", "{'N': {'a': [{'b': Q}, Q]}}", "N=(Q, Q)", "{'N': Q, 'pwd': Q}"),
    *('{"N": [\n  Q,\n  Q\n]}', "{'credentials': {'user': {'N': Q}, 'host': 'h', 'a': Q}}"),
)
WORD_SYNTAXES = (
    *("N=W", "N = W", "N: W", "N:W", "a.b.N=W", "run --N W", "run --N=W", "a=1;N=W;b=2"),
    *("https://h/?N=W&a=1", "a%26N%3DW", "<N>W</N>", '<x:N a="b">W</x:N>', "N: [W, W]"),
    *("N: Bearer W", "Authorization: Token W\n", "Authorization: Custom W\n", "N=Secret(W)"),
    *("Cookie: a=W; b=W\n", "curl -H 'Cookie: a=W; b=W'", 'Authorization: Digest a="W", b="W"\n'),
    *("postgresql://ann:W@db/a", "user[N]=W", "- name: N\n  value: W"),
)
WORD_VALUES = ("Zq7", "Zq7,Zq7", "Zq7&Zq7", "Zq7/+Zq7==", "Zq7@#Zq7", "Zq7;Zq7", "!Zq7éZq7")
LITERAL_VALUES = (
    *WORD_VALUES,
    *("Zq7 and Zq7", "Zq7', Zq7", 'Zq7", Zq7', "Zq7'\"] Zq7", "Zq7\nZq7", "Zq7)}Zq7", "Zq7\\"),
)
NESTINGS: tuple[Callable[[str], str], ...] = (
    str,
    repr,
    json.dumps,
    lambda text: json.dumps({"body": json.dumps({"detail": text})}),
    lambda text: repr(ValueError(json.dumps([text]))),
)


def names() -> Callable[[], list[str]]:
    chance = random.Random(suite.seed())
    return lambda: chance.sample(NAMES, suite.sized(gate=1, long=5, release=40))


def filled(syntax: str, name: str, value: str) -> str:
    syntax = syntax.replace("None", "\0")
    return syntax.translate({ord("N"): name, ord("Q"): value, ord("W"): value, 0: "None"})


def test_a_name_is_recognized_in_every_case_style() -> None:
    assert [name for name in NAMES if not is_secret_field(name)] == []
    about = ("token count", "max tokens", "next page token", "password file", "fencing token")
    about += ("api key id", "token url prod", "secretary", "primary key")
    harmless = [style(words.split()) for style, words in product(STYLES, about)]
    assert [name for name in [*harmless, "the secret of life"] if is_secret_field(name)] == []


@pytest.mark.parametrize("nest", NESTINGS)
def test_a_string_literal_after_a_name_is_masked(nest: Callable[[str], str]) -> None:
    some_names = names()
    for syntax, value, quote in product(LITERAL_SYNTAXES, LITERAL_VALUES, (repr, json.dumps)):
        for name in some_names():
            text = nest(f"before {filled(syntax, name, quote(value))} after")
            shown = masked_message(text)
            assert "Zq7" not in shown and "before" in shown, text
            # With an unknown level of escaping, a final backslash may escape the closing quote.
            assert "after" in shown or value.endswith("\\"), text
            assert nest is not str or "Zq7" not in masked_source(text), text


@pytest.mark.parametrize("nest", NESTINGS)
def test_an_unquoted_value_after_a_name_is_masked(nest: Callable[[str], str]) -> None:
    some_names = names()
    for syntax, value in product(WORD_SYNTAXES, WORD_VALUES):
        for name in some_names():
            text = nest(f"before {filled(syntax, name, value)} after")
            shown = masked_message(text)
            assert "Zq7" not in shown and "before" in shown, text
            is_header = name.lower().endswith(("cookie", "authorization")) or "\n" in syntax
            assert "after" in shown or is_header, text
            assert nest is not repr or "Zq7" not in masked_source(f"connect({text})"), text


@pytest.mark.parametrize(
    "form",
    [
        *("smtp://ann@example.com:W@mail:587", "smtp://ann@example.com:a/W@mail"),
        *("https://W:x-oauth-basic@github.com/a", "https://W:@api", "https://WWW@github.com/a"),
        *("mysql://ann:123/W@db/a", "postgresql+asyncpg://ann:1/W@db", "https://ann:W@host/a"),
        *("user[password]=W", "https://h/?user%5Bpassword%5D=W&a=1", "a=b;AccountKey=W==;c=d"),
        *("bearer W", "BEARER W", "Basic W", "Basic dXNlcjpwYXNzW"),
    ],
)
def test_a_credential_in_a_url_or_a_header_is_masked_at_every_level_of_escaping(form: str) -> None:
    text = f"before {form.replace('W', 'Zq7hunter')} after"
    for nest, slash in product(NESTINGS, ("/", r"\/")):
        shown = masked_message(nest(text.replace("/", slash)))
        assert "Zq7" not in shown and "before" in shown and "after" in shown, shown


def test_the_record_of_an_http_error_has_no_part_of_a_user_name_with_an_at_sign() -> None:
    assert without_credentials("https://ann@example.com:Zq7@host/a", set()) == "https://host/a"


@pytest.mark.parametrize(("label", "field"), [("name", "value"), ("Key", "Value")])
def test_an_entry_that_names_a_credential_has_its_value_masked(label: str, field: str) -> None:
    entries = [{label: "DB_PASSWORD", field: "Zq7hunter"}, {label: "DB_HOST", field: "db.example"}]
    assert masked(entries) == [{label: "DB_PASSWORD", field: "***"}, entries[1]]
    assert secrets_in_value(entries) == {"Zq7hunter"}
    for nest, indent in product(NESTINGS, (None, 2)):
        shown = masked_message(nest(json.dumps(entries, indent=indent)))
        assert "Zq7" not in shown and "db.example" in shown, shown


def test_a_displayed_credential_shows_only_where_it_applies() -> None:
    given = {"region": "eu-1", "host": "redis://:Zq7@db", "key": "Zq7", "more": {"a": "Zq7"}}
    shown = {"region": "eu-1", "host": "redis://:***@db", "key": "***", "more": "***"}
    assert masked({"credentials": given}) == {"credentials": shown}
    assert masked({"passwords": {"user": "Zq7"}}) == {"passwords": "***"}


@pytest.mark.parametrize(
    "text",
    [
        *("Basic Economics", "Basic Authentication is disabled", "Basic JavaScript."),
        *("plan Basic 2024-2025 ended", "Basic Object-Oriented Design", "Bearer Certificate"),
        *("use bearer token-based access", "Failed to refresh token: ConnectionError('refused')"),
        *("no secret: [Errno 13] Permission denied", "no password: socket.gaierror: unknown"),
        *("no token: httpx.ReadTimeout('slow')", "no token: HTTPSConnectionPool(host='a')"),
        *("postgresql://db:5432/a?user=ann@example.com", "ssh://git@example.com:ann/a@v1"),
        *(r"https:\/\/token-db:8080\/a@b", "https://ann@example.com:8080/a@b"),
        "{'name': 'DB_PASSWORD', 'valueFrom': 'vault'}",
    ],
)
def test_text_that_resembles_a_credential_is_unchanged(text: str) -> None:
    for nest in NESTINGS[:3]:
        assert masked_message(nest(text)) == nest(text)


def test_a_truncated_value_is_masked() -> None:
    for syntax in LITERAL_SYNTAXES:
        text = filled(syntax, "password", "'Zq7 and Zq7'")
        assert "Zq7" not in masked_message(text[: text.rindex("Zq7") + 3]), text
    assert "Zq7" not in masked_message("-----BEGIN RSA PRIVATE KEY-----\nZq7\nZq7")


@pytest.mark.parametrize("nest", NESTINGS[:3])
def test_ordinary_text_is_unchanged(nest: Callable[[str], str]) -> None:
    for text in (
        *("max_tokens=5", "token count: 3", "token_count=3, tokens: 12", "token: expired"),
        *("invalid token in line 3", "unexpected token: foo", "unexpected token: ( in line 3"),
        *("the password is too short", "password: too short", "password=None, a=''"),
        *("jwt.exceptions.InvalidTokenError: abc123", "InvalidToken('it has expired')"),
        *("{'credentials': {'region': 'eu-1', 'scopes': ['a', 'b']}}", "{'api_keys': []}"),
        *("https://token-db:8080/a@b", "http://[::1]:80/a@b", "secrets.py:12", "key=order-7"),
        *(
            "usage: login <password> <host>",
            "fencing token: 1234567",
            "--no-password a1",
            "--password-file a.txt",
        ),
        *("authorization: amount exceeds the limit", "['password', 'name1', 'name2']"),
    ):
        assert masked_message(nest(text)) == nest(text)


def test_source_code_without_a_literal_credential_is_unchanged() -> None:
    for line in (
        *("connect(password=password, user='ann')", "token = os.environ['API_TOKEN']"),
        *("token = fetch('https://example.org')", "def login(password: str, user: str):"),
        *('get(f"/a?token={token}")', 'input("Password: ")', "vault.get_secret('prod/db')"),
        *('run(f"Authorization: Bearer {token}")', 'execute("SET password = %s", [password])'),
    ):
        assert masked_source(line) == line


@pytest.mark.long
@pytest.mark.parametrize(
    "part",
    suite.rotated(
        [
            *("token", "token ", "token=", "token='a", "token=[", "token=[a,", "token: a b", "\\"),
            *(
                '("token", \'a',
                "<token>",
                "<token ",
                "token=', ",
                "token={user:'",
                "token: A[",
                " ",
            ),
            *("://a:", "eyJ-", "Bearer ", "Cookie: ", "'Cookie: a", "?a", "token=)", "--token "),
            *("Basic Abc", "Abc-", "bearer a", "://a@", "mysql://a:1/", "token', ", "token: a."),
        ],
        every=10,
    ),
)
def test_a_long_repetitive_text_is_masked_in_linear_time(part: str) -> None:
    # In quadratic time, this would exceed the limit of a test.
    text = "password='Zq7' token" + part * (2_000_000 // len(part)) + "' "
    assert "Zq7" not in masked_message(text) + masked_source(text)


def test_masking_only_the_visible_part_shows_the_same() -> None:
    rng = random.Random(suite.seed())
    forms = ("redis://u:W@h", "Bearer W", "eyJabcdefgh.W.x", "sk-W", "https://h/?sig=W", "known")
    forms += ("-----BEGIN PRIVATE KEY----- W",)

    def text() -> str:
        syntax = rng.choice(rng.choice([LITERAL_SYNTAXES, WORD_SYNTAXES, forms]))
        secret = rng.choice(["Zq7", "Zq7 "]) * rng.choice([6, 150, 400])
        made = syntax.replace("W", secret).replace("Q", repr(secret))
        made = made if syntax in forms else made.replace("N", rng.choice(NAMES))
        return f"{'so ' * rng.randrange(150)}{made}{' on' * rng.randrange(200)}"

    def shown(value: object) -> str:
        # A mask in the omitted part changes its length.
        return re.sub(r"\d+ characters", "", repr(shortened(value)))

    for _ in suite.budgeted(range(suite.sized(gate=100, long=20_000))):
        padding = ["a"] * rng.randrange(15, 22)
        entry = {"value": "Zq7", **dict(enumerate(padding)), "text": text(), "name": "password"}
        value = [text() + text(), entry, *padding, "--token", "Zq7", text()]
        assert shown(masked(value, ["known"], SHORTENED)) == shown(masked(value, ["known"]))


def test_only_visible_text_is_searched_and_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    searched: list[str] = []
    monkeypatch.setattr(views, "masked_message", lambda it: searched.append(it) or it)
    known: dict[str, str] = {}
    messages = [f"{n} " * 5_000 for n in range(50)]
    for count in range(50):
        masked(messages[:count], (), SHORTENED, known)
    assert sum(map(len, searched)) < 10_000
