"""Removes credentials from the records of HTTP errors, tracebacks and displayed values."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice, pairwise
from typing import Any
from urllib.parse import parse_qsl, quote, quote_plus, unquote, urlsplit

from ..tags import SCALARS, Tagged, tagged
from .secret_names import SENTENCE, is_descriptive, is_secret_name
from .secret_text import MASK, masked_in_message, masked_in_source

__all__ = [
    "MASK",
    "is_descriptive_field",
    "is_secret_field",
    "is_secret_option",
    "is_sensitive",
    "masked_message",
    "masked_source",
    "may_be_sensitive",
    "named_fields",
    "secrets_in",
    "secrets_in_value",
    "secrets_masked_in",
    "without_credentials",
]

UNKNOWN = "\0unknown"
"""In a set of secrets: the search has failed, so any part of a message may be one."""
# The names that stand for a credential only in a header or a query.
_IN_HTTP = re.compile(
    r"^key$|signature|access_?key_?id$|(^|[-_])(auth|session|sessionid|sig)$", re.IGNORECASE
)
# Vendors name their credentials freely, so `stripe_key` cannot be told from `object_key`.
_POSSIBLE = re.compile(
    r"authorization|cookie|credential|passw(or)?d|secret|(api|access)[-_]?key|[-_]key$|token$",
    re.IGNORECASE,
)
_HARMLESS = re.compile(r"idempotency|(page|next|continuation)[-_]?token", re.IGNORECASE)
_USER_INFO = re.compile(r"(?<=://)[^/\s@'\"]+@(?:[^/\s?#,'\"]+@)?")
_PARAMETER = re.compile(r"(?<=[?&])([\w.%-]+)=([^&\s'\"#)]*)")
# A shorter string could occur in ordinary text by chance.
_SECRET_MIN = 6
_SECRET_MAX = 10_000
_VALUES_SEARCHED = 10_000
_BRIEF_VALUES, _BRIEF_LENGTH = 500, 64

_LABELS = ("name", "Name", "key", "Key")
_OPTION = re.compile(r"--[\w-]+")
# JSON may escape slashes.
_SLASH = r"\\{0,15}/"
_AUTHORITY = rf":{_SLASH}{_SLASH}"
# A user name may be an email address. After `git@host:` comes a path.
_USER = r"(?!git@)[^/\s:\['\"]{0,200}:"
_SERVERS = r"(?:mysql|mariadb|postgres(?:ql)?|mssql|oracle|mongodb|rediss?|amqps?|smtps?|nats)"
_TOKEN = r"[\w.~+/=-]{8,}"
_END_OF_WORD = r"\b(?![.~+/-]\w|=)"
_WORDS = r"(?:(?:[A-Z][a-z]{2,20}){1,3}|[a-z]{1,20}|[A-Z]{1,20}|\d{1,8})"
# Credentials that are recognized without a name. The first group stays visible.
_BY_FORM = (
    # A token in place of the user name: it is long, or the password is a placeholder.
    re.compile(
        rf"(https?{_AUTHORITY})(?:[\w-]{{20,500}}(?=@)|[\w.-]{{1,500}}(?=:(?:x-oauth-basic|[xX])?@))"
    ),
    # The password in a URL. Digits before a slash are a port,
    re.compile(
        rf"({_AUTHORITY}{_USER})(?:[^/\s'\"]{{1,500}}|(?!\d{{1,5}}{_SLASH})[^@\s'\"]{{1,500}})(?=@)"
    ),
    # except for servers whose paths have no at sign.
    re.compile(rf"({_SERVERS}(?:\+\w{{1,20}})?{_AUTHORITY}{_USER})[^@?\s'\"]{{1,500}}(?=@)"),
    re.compile(r"(?s)(-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----).+?(?=-----END|\Z)"),
    # The schemes are also ordinary words, so ordinary words after them stay visible.
    re.compile(rf"(\b(?:Bearer|BEARER) )(?![A-Z]?[a-z]+{_END_OF_WORD}){_TOKEN}"),
    re.compile(rf"(\b(?:Basic|bearer) )(?!{_WORDS}(?:[./-]{_WORDS}){{0,3}}{_END_OF_WORD}){_TOKEN}"),
    # The keys of well-known services, and JSON Web Tokens.
    re.compile(
        r"()\b(?:sk-[\w-]{16,}|[sr]k_(?:live|test)_\w{8,}|gh[opsu]_\w{20,}|xox[abp]-[\w-]{10,}"
        r"|AKIA[A-Z0-9]{16}|(?<!-)eyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]*)"
    ),
)


def is_sensitive(name: str) -> bool:
    """Whether a header or query parameter with this name usually contains a credential."""
    return is_secret_name(name) or bool(_IN_HTTP.search(name))


def may_be_sensitive(name: str) -> bool:
    """Whether its value is masked in requests and messages, although a response may keep it."""
    return is_sensitive(name) or bool(_POSSIBLE.search(name) and not _HARMLESS.search(name))


def secrets_in(url: str, headers: Iterable[tuple[str, str]]) -> set[tuple[str, bool]]:
    """Return a request's possible credentials, and whether each is masked in a response too."""
    parts = urlsplit(url)
    password = parts.password or ""
    found = [("password", password), ("password", unquote(password)), *parse_qsl(parts.query)]
    for name, value in headers:
        found.append((name, value))
        if "cookie" in name.lower():
            pairs = value.split(";")[: 1 if name.lower() == "set-cookie" else None]
            found += [(name, pair.partition("=")[2].strip()) for pair in pairs]
        else:
            # Also add the value without its scheme, as in "Bearer <token>".
            found.append((name, value.partition(" ")[2]))
    long = ((name, it) for name, it in found if len(it) >= _SECRET_MIN)
    return {(it, is_sensitive(name)) for name, it in long if may_be_sensitive(name)}


def is_secret_field(name: object) -> bool:
    """Whether an argument or a field with this name usually contains a credential."""
    # Not cached, because a name may be personal data that is later erased.
    return is_secret_name(name if type(name) is str else _name_in(name))


def is_descriptive_field(field: object, credential: object) -> bool:
    """Whether a field of a credential only says where the credential applies."""
    return not is_secret_field(field) and is_descriptive(_name_in(field), _name_in(credential))


def named_fields(fields: Iterable[tuple[object, Any]]) -> list[tuple[object, Any]]:
    """Return the fields. If an entry names a credential, its `value` gets that name."""
    fields = list(fields)
    labels = [it for n, it in fields if (n if type(n) is str else _name_in(n)) in _LABELS]
    if (label := next(filter(is_secret_field, labels), None)) is None:
        return fields
    return [(label if _name_in(name) in ("value", "Value") else name, it) for name, it in fields]


def is_secret_option(word: object) -> bool:
    """Whether a word of a command line is an option that is followed by a credential."""
    return bool(_OPTION.fullmatch(_name_in(word))) and is_secret_field(word)


def _name_in(name: object) -> str:
    if type(name) is str:
        return name
    if type(name) is bytes:
        return name[:_SECRET_MAX].decode("latin-1")
    return str.__str__(name) if issubclass(type(name), str) else ""


def secrets_in_value(value: Any, *, is_brief: bool = False) -> set[str]:
    """Return the strings in the secret fields of a value, as a message may repeat them.

    A brief search skips large collections, so its cost does not grow with a program's data.
    """
    try:
        return _secrets_in_value(value, is_brief)
    except Exception:
        return {UNKNOWN}


def _secrets_in_value(value: Any, is_brief: bool) -> set[str]:
    found: set[str] = set()
    seen = set()
    # Each value, with the name that makes it a secret, if any.
    waiting: list[tuple[str, Any]] = [("", value)]
    limit = _BRIEF_VALUES if is_brief else _VALUES_SEARCHED
    for owner, item in waiting:
        # `isinstance` would ask a lazy proxy for its class, which can fail.
        if issubclass(type(item), (str, bytes, bytearray)):
            if owner and _SECRET_MIN <= len(item) <= _SECRET_MAX:
                found |= _printed_forms(item)
        elif (room := limit - len(waiting)) <= 0 or type(item) in SCALARS:
            continue
        elif (owner, id(item)) not in seen:
            if is_brief and not owner and item is not value and _is_large(item):
                continue
            seen.add((owner, id(item)))
            if issubclass(type(item), (list, tuple)):
                items = list(islice(item, min(room, 100)))
                waiting += [(owner, it) for it in items if not (owner and _is_sentence(it))]
                waiting += _named_secrets(items)
            elif all_fields := _fields_of(item):
                fields = named_fields(islice(all_fields, room))
                waiting += [(_owner_of(name, owner), it) for name, it in fields]
    return found


def _is_large(item: Any) -> bool:
    for kind in (dict, list, tuple):
        if issubclass(type(item), kind):
            return kind.__len__(item) > _BRIEF_LENGTH
    return False


def _owner_of(field: object, outer: str) -> str:
    """Return the name that makes a field a secret: its own, or that of the value that has it."""
    if is_secret_field(field):
        return _name_in(field)
    return "" if outer and is_descriptive_field(field, outer) else outer


def _is_sentence(item: object) -> bool:
    return issubclass(type(item), str) and bool(SENTENCE.fullmatch(_name_in(item)))


def _named_secrets(items: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the credentials in a command line or in a list of headers, with their names."""
    padded: list[Any] = [*items, None]
    for item, following in pairwise(padded):
        if type(item) in (list, tuple):
            if len(item) == 2 and is_secret_field(item[0]):
                yield _name_in(item[0]), item[1]
        elif (word := _name_in(item)).startswith("--"):
            option, is_joined, joined = word.partition("=")
            if is_secret_option(option) and (is_joined or not _name_in(following).startswith("--")):
                yield option, joined if is_joined else following


def _printed_forms(secret: str | bytes | bytearray) -> set[str]:
    if isinstance(secret, str):
        text = str.__str__(secret)
        raw = text.encode(errors="backslashreplace")
    else:
        raw = bytes(secret)
        text = raw.decode(errors="backslashreplace")
    escaped = {
        repr(text)[1:-1],
        repr(raw)[2:-1],
        repr(bytearray(raw))[12:-2],
        json.dumps(text)[1:-1],
    }
    return {text, *escaped, quote(raw), quote(raw, safe=""), quote_plus(raw)}


def _fields_of(value: Any) -> Iterable[tuple[object, object]]:
    """Return the entries of a dict, or the fields of a dataclass or a pydantic model."""
    kind = type(value)
    if issubclass(kind, dict):
        # Copied in one step, because another thread may change the dict.
        return list(islice(dict.items(value), _VALUES_SEARCHED))
    names = getattr(kind, "__dataclass_fields__", ()) or getattr(kind, "__pydantic_fields__", ())
    if not names:
        return ()
    # A property could run any code.
    stored = [name for name in names if not isinstance(getattr(kind, name, None), property)]
    return ((name, _field(value, name)) for name in stored)


def _field(value: object, name: str) -> object:
    try:
        return getattr(value, name)
    except Exception:
        # A field that cannot be read, such as an unloaded column, is not in a message either.
        return None


def secrets_masked_in(text: str, masked: str) -> set[str]:
    """Return what `masked` has in place of parts of `text`."""
    found, (first, *parts) = set(), masked.split(MASK)
    at = len(first)
    for number, part in enumerate(parts, 1):
        end = len(text) - len(part) if number == len(parts) else text.find(part, at + 1)
        found.add(text[at : max(end, at)])
        at = end + len(part)
    return {it for it in found if len(it) >= _SECRET_MIN}


def masked_source(line: str, secrets: Iterable[str] = ()) -> str:
    """Mask the known secrets, and the literals that look like credentials, in a line of code."""
    return masked_in_source(_masked_without_names(line, secrets))


def _masked_without_names(text: str, secrets: Iterable[str]) -> str:
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, MASK)
    for pattern in _BY_FORM:
        text = pattern.sub(rf"\1{MASK}", text)
    return text


def masked_message(text: str, secrets: Collection[str] = (), *, is_of_request: bool = False) -> str:
    """Mask the known secrets, and whatever looks like a credential, in a message."""
    if UNKNOWN in secrets:
        return MASK
    text = _masked_without_names(_masked_text(text, []) if is_of_request else text, secrets)
    return _without_parameters(masked_in_message(text))


def without_credentials(record: Any, secrets: set[tuple[str, bool]], is_data: bool = False) -> Any:
    """Mask the known secrets in a record, and the credentials in URLs outside of its responses.

    With `is_data`, all of the record is treated like a response.
    """
    return _masked(record, sorted(secrets, key=lambda it: -len(it[0])), is_data)


def _masked(value: Any, secrets: list[tuple[str, bool]], is_data: bool) -> Any:
    if isinstance(value, Tagged):
        return tagged(value.tag, *_masked([value.plain(), value.state], secrets, is_data))
    if type(value) is str:
        return _masked_text(value, secrets, is_data)
    if type(value) is bytes:
        text = _masked_text(value.decode(errors="surrogateescape"), secrets, is_data)
        return text.encode(errors="surrogateescape")
    if type(value) in (list, tuple):
        return type(value)(_masked(item, secrets, is_data) for item in value)
    if type(value) is not dict:
        return value
    # Class names stay as they are, even if a password happens to be part of one.
    kept = ("type", "bases") if "format" in value else ()
    # A program reads these as the server has sent them, signed URLs included.
    data = () if "method" in value else ("body", "headers")
    masked = {
        name: it if name in kept else _masked(it, secrets, is_data or name in data)
        for name, it in value.items()
    }
    for name, headers in masked.items():
        if name.lower().endswith("headers") and isinstance(headers, dict) and not is_data:
            headers.update({header: MASK for header in headers if is_sensitive(header)})
    return masked


def _masked_text(text: str, secrets: list[tuple[str, bool]], is_data: bool = False) -> str:
    for secret, is_known in secrets:
        if is_known or not is_data:
            text = text.replace(secret, MASK)
    return text if is_data else _without_parameters(_USER_INFO.sub("", text))


def _without_parameters(text: str) -> str:
    return _PARAMETER.sub(lambda it: f"{it[1]}={MASK}" if may_be_sensitive(it[1]) else it[0], text)
