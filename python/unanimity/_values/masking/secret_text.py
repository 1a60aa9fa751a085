"""Masks the values that follow the names of credentials in messages and in source code.

A credential is a name (`secret_names`), a separator, and a value: a string literal, a group in
brackets, or unquoted text. Invariants: a value whose end is missing extends to the end of the text;
the time is linear, because the search resumes at most `NAME_MAX` before the end of the last value.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import NamedTuple

from .secret_names import NAME_MAX, SENTENCE, STEM, is_descriptive, is_secret_name

MASK = "***"

# Each time a text is embedded in a string, its quotes get more backslashes.
_QUOTE = r"""\\{0,15}['"]"""
_PREFIX = r"[bBrRuUfF]{0,2}"
_NAME = re.compile(r"[\w-]*")
_QUALIFIER = re.compile(r"[ .][A-Za-z]+")
_TYPE = r"[A-Za-z_][\w.]{0,60}(?:\[[^=\n]{1,80}\])?"
_SEPARATOR = re.compile(
    rf"""(?: (?P<quoted>{_QUOTE}\]?) | (?:\]|%5[Dd])(?==|%3[Dd]) )?
    (?: (?P<assignment>
            :[ ]?{_TYPE}(?:[ ]?\|[ ]?{_TYPE}){{0,5}}(?:[ ]=[ ]|=(?={_QUOTE}\w))
            | [ \t]*(?::=|=>|[=!]=[ ]|=) | %3[Dd] )
      | (?P<colon>[ \t]*:(?!:|//))
      | (?P<comma>,)
      | (?P<call>\()
      | (?P<space>[ \t])
    )[ \t]*""",
    re.VERBOSE,
)
_SPACE = r"(?:\s|\\{1,16}[nrt]){0,80}"
# The name is itself a value: of an entry with a name and a value, or of a lookup with a default.
_INDIRECT = re.compile(
    rf"""(?: (?:{_QUOTE},|(?:{_QUOTE})?(?=[\r\n]|\\{{1,16}}[nr])) {_SPACE}
            (?:{_QUOTE})?(?:[Vv]alue|default|fallback)(?:{_QUOTE})?[ ]?[:=][ ]?
      | {_QUOTE}\)[ ]or[ ](?={_PREFIX}{_QUOTE}) )""",
    re.VERBOSE,
)
_TAG_START = re.compile(r"<(?:\w+:)?$")
_ELEMENT = re.compile(r"(?:\s[^<>]{0,300})?>(?:<!\[CDATA\[)?([^<]+)</")
_PAIR_START = re.compile(rf"(?P<inner>[\w\[(]|[)\]], ?)?[(\[](?P<bytes>b)?{_QUOTE}$")
_FIELD_NAME = re.compile(r"[a-z_]+|[A-Z_]+")
_LOOKUP = re.compile(r"_*(?:get|read|load|fetch)", re.IGNORECASE)

_OPENING = re.compile(rf"""{_PREFIX}(\\{{0,15}}(?:'''|\"\"\"|['"]))""")
_STRING_IN_SOURCE = re.compile(r"""(['"])((?:\\.|(?!\1).)*)(\1|\Z)""", re.DOTALL)
_CALL = rf"[A-Za-z_][\w.]{{0,80}}\((?=[\s(\[{{]|\w{{1,80}}=|{_PREFIX}{_QUOTE})"
_GROUP = re.compile(rf"{_CALL}|[(\[{{<]")
# The arguments of other calls say where to find a credential.
_GROUP_IN_SOURCE = re.compile(r"(?:\w{1,80}\.){0,5}(?:[A-Z]\w{0,80}|bytes|bytearray|dict)\(|[(\[{]")
_IN_GROUP = re.compile(
    rf"""(?P<string>{_PREFIX}{_QUOTE}) | (?P<open>[(\[{{]) | (?P<close>[)\]}}>]) | (?P<comma>,)
    | \\{{1,16}}[nrt] | (?P<word>[^\s,:=()\[\]{{}}<>'"\\]+)""",
    re.VERBOSE,
)
_AFTER_KEY = re.compile(r" ?[:=]")
# Unquoted text ends at white space, at the next field, or with the string that contains it.
_WORD_END = re.compile(rf"\s|[,;&][\w.-]{{1,40}}=|,{_QUOTE}|{_QUOTE}[,)\]}}]|\Z")
_LINE_END = re.compile(rf"[\r\n]|\\{{1,16}}r\\|{_QUOTE}[)\]}}]|\Z")
_LAST_QUOTE = re.compile(rf"{_QUOTE}$")
_HEADER = re.compile(r"(?:authorization|cookie)$", re.IGNORECASE)
_SCHEME = re.compile(r"(?:bearer|basic|token|digest) +", re.IGNORECASE)

_UNSET = re.compile(r"(?:None|null|nil|[Tt]rue|[Ff]alse)(?![^\s,;)\]}])")
# A phrase that starts with two plain words, a validator's verdict, or a parser's punctuation.
_REMARK = re.compile(
    r"[A-Za-z][a-z]{0,14}(?:'t)?,? [a-z]+(?![^\s,.;)'\"])"
    r"|(?:[Rr]equired|[Mm]issing|[Ii]nvalid|[Ee]xpired)(?![\w-])"
    r"|[^\w\s'\"]{1,2}(?: [a-z]|\Z)"
)
# The error that follows a phrase such as "cannot read the token:".
_CAUSE = re.compile(
    r"[\w.]{0,80}(?:[Ee]rror|Exception|Timeout|ConnectionPool)(?:\(|: )|\[(?:Errno|WinError) -?\d"
)
_REMARK_ON_OPTION = re.compile(
    r"-|(?:is|are|was|has|must|can|cannot|and|or|not|to|needs|requires|option|flag|argument) "
)
# These names are also ordinary words, and their credentials are never short words or numbers.
_ORDINARY_NAME = re.compile(r"(?:\w+ )?token|cookies?|credentials?|authorization", re.IGNORECASE)
_SHORT_WORD = re.compile(r"(?:[A-Za-z]{1,11}|\d{1,5})(?=[,.;)'\"]?(?:\s|\Z))")


class _Kind(Enum):
    MESSAGE = auto()
    SOURCE = auto()
    """Unquoted words are variables."""
    TEMPLATE = auto()
    """A string in source code, which may have placeholders."""


class _Value(NamedTuple):
    secrets: list[tuple[int, int]]
    end: int


_NONE = _Value([], 0)


def masked_in_message(text: str) -> str:
    """Mask the value after each name of a credential."""
    return _masked(text, _Kind.MESSAGE)


def has_secret_name(text: str) -> bool:
    """Whether a text has the name of a credential, with or without a value."""
    at = 0
    while stem := STEM.search(text, at):
        start, at = _name_around(text, stem.start())
        if is_secret_name(text[start:at]):
            return True
    return False


def masked_in_source(line: str) -> str:
    """Mask the literal after each name of a credential, and the credentials inside strings."""
    line = _masked(line, _Kind.SOURCE)
    return _STRING_IN_SOURCE.sub(lambda it: it[1] + _masked(it[2], _Kind.TEMPLATE) + it[3], line)


def _masked(text: str, kind: _Kind) -> str:
    secrets, at = [], 0
    while stem := STEM.search(text, at):
        start, at = _name_around(text, stem.start())
        if is_secret_name(text[start:at]):
            value = _value_of(text, start, at, kind)
            secrets += value.secrets
            # A value whose end was misjudged may include the next name.
            at = max(at, value.end - NAME_MAX)
    parts, shown = [], 0
    for start, end in sorted(secrets):
        if shown < start < end:
            parts += [text[shown:start], MASK]
        shown = max(shown, end) if start < end else shown
    return "".join([*parts, text[shown:]])


def _end_of_name(text: str, at: int) -> int:
    name = _NAME.match(text, at)
    return name.end() if name else at


def _name_around(text: str, at: int) -> tuple[int, int]:
    backwards = text[max(at - NAME_MAX, 0) : at][::-1]
    end, qualifier = _end_of_name(text, at), _QUALIFIER.match(backwards)
    # As in "API key", "api.key" and "fencing token".
    if qualifier and text[at:end].lower() in ("key", "keys", "token"):
        return at - qualifier.end(), end
    return at - _end_of_name(backwards, 0), end


def _value_of(text: str, start: int, end: int, kind: _Kind) -> _Value:
    """Find the value of the name from `start` to `end`, if a separator follows it."""
    name, before = text[start:end], text[max(start - 24, 0) : start]
    if _TAG_START.search(before) and (element := _ELEMENT.match(text, end)):
        return _Value([element.span(1)], element.end())
    if indirect := _INDIRECT.match(text, end):
        return _value_at(text, indirect.end(), name, kind, _WORD_END)
    if not (separator := _SEPARATOR.match(text, end)):
        return _NONE
    at, is_option = separator.end(), name.startswith("--")
    if separator["comma"]:
        return _next_item(text, at, before, is_option) if separator["quoted"] else _NONE
    if separator["call"]:
        opening = _OPENING.match(text, at)
        if not opening or _LOOKUP.match(name) or _REMARK.match(text, opening.end()):
            return _NONE
    elif separator["space"]:
        if not is_option or separator["quoted"] or _REMARK_ON_OPTION.match(text, at):
            return _NONE
    elif separator["colon"] and (before.endswith(("//", "\\/", "@")) or _is_remark(text, at, name)):
        # In a URL, the name is that of a user or a host.
        return _NONE
    is_header = separator["colon"] and not separator["quoted"] and _HEADER.search(name)
    return _value_at(text, at, name, kind, _header_end(before) if is_header else _WORD_END)


def _header_end(before: str) -> re.Pattern[str]:
    """A header ends with its line, or with the string that it begins."""
    quote = _LAST_QUOTE.search(before)
    return re.compile(rf"[\r\n]|(?<!\\){re.escape(quote[0])}(?![\w;])|\Z") if quote else _LINE_END


def _is_remark(text: str, at: int, name: str) -> bool:
    if _SCHEME.match(text, at):
        return False
    word = _SHORT_WORD.match(text, at) if _ORDINARY_NAME.fullmatch(name) else None
    is_scheme = word and _HEADER.search(name) and text.startswith(" ", word.end())
    return bool(_REMARK.match(text, at) or _CAUSE.match(text, at) or (word and not is_scheme))


def _next_item(text: str, at: int, before: str, is_option: bool) -> _Value:
    """Find the string after an option in a list, or the second string of a pair."""
    opening, pair = _OPENING.match(text, at), _PAIR_START.search(before)
    if not opening or not (is_option or pair):
        return _NONE
    value = _string(text, opening)
    [(start, end)] = value.secrets
    if end - start > NAME_MAX or end == len(text):
        return value
    if is_option or not pair:
        return _NONE if text.startswith("--", start) else value
    # A pair that is not in a list or a call is often two field names.
    is_field = not (pair["inner"] or pair["bytes"]) and _FIELD_NAME.fullmatch(text, start, end)
    return value if text.startswith((")", "]"), value.end) and not is_field else _NONE


def _value_at(text: str, at: int, name: str, kind: _Kind, word_end: re.Pattern[str]) -> _Value:
    """Find the extent of a value. Unquoted text ends at `word_end`."""
    if opening := _OPENING.match(text, at):
        value = _string(text, opening)
        # In `input("Password: ")`, the quote ends a string.
        [(start, end)] = value.secrets
        is_closing = end == len(text) and text[start : start + 1] in " ,)]}"
        return _NONE if is_closing else value
    if kind is _Kind.TEMPLATE and text.startswith(("{", "%", "$", "?"), at):
        return _NONE
    end = at
    if group := (_GROUP_IN_SOURCE if kind is _Kind.SOURCE else _GROUP).match(text, at):
        value, has_strings = _group(text, group.end(), name, kind)
        is_empty = not any(map(str.isalnum, text[group.end() : value.end + 1]))
        if has_strings or is_empty or kind is _Kind.SOURCE:
            return value
        end = value.end
    elif kind is _Kind.SOURCE or _UNSET.match(text, at):
        return _NONE
    elif scheme := _SCHEME.match(text, at):
        at = end = scheme.end()
        if kind is _Kind.TEMPLATE and text.startswith(("{", "%", "$"), at):
            return _NONE
    stop = next(word_end.finditer(text, end)).start()
    end += len(text[end:stop].rstrip(",;)]}'\"\\"))
    return _Value([(at, end)], stop)


def _string(text: str, opening: re.Match[str]) -> _Value:
    """Find the closing quote: it has as many backslashes, is not doubled, and ends a word."""
    quote = re.escape(opening[1])
    for closing in re.compile(rf"(?<!\\){quote}({quote}|\w)?").finditer(text, opening.end()):
        if not closing[1]:
            return _Value([(opening.end(), closing.start())], closing.end())
    return _Value([(opening.end(), len(text))], len(text))


def _group(text: str, at: int, name: str, kind: _Kind) -> tuple[_Value, bool]:
    """Find the values up to the closing bracket, and whether the group has string literals."""
    secrets, brackets, has_strings = [], [text[at - 1]], False
    # The depth of the descriptive field that is being read, or 0.
    described = 0
    while brackets and (token := _IN_GROUP.search(text, at)):
        (start, end), at = token.span(), token.end()
        if token["open"]:
            brackets.append(token[0])
        elif token["close"] and (token[0] != ">" or brackets[-1] == "<"):
            brackets.pop()
        if token["comma"] or token["close"]:
            described = described if len(brackets) >= described + bool(token["comma"]) else 0
        if token["string"] and (opening := _OPENING.match(text, start)):
            [(start, end)], at = _string(text, opening)
            has_strings = True
        elif not token["word"] or text.startswith("(", at) or _UNSET.match(text, start):
            continue
        item = text[start:end]
        if _AFTER_KEY.match(text, at):
            if not described or is_secret_name(item):
                described = len(brackets) if is_descriptive(item, name) else 0
        elif token["string"] or kind is not _Kind.SOURCE:
            is_listed = "[" in (brackets[0], brackets[-1])
            is_plain = described or (is_listed and SENTENCE.fullmatch(item))
            if not is_plain or (STEM.search(item) and _AFTER_KEY.search(item)):
                secrets.append((start, end))
    return _Value(secrets, len(text) if brackets else at), has_strings
