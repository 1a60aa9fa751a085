"""Decides from a name, in any case style, whether its value is a credential."""

from __future__ import annotations

import re

NAME_MAX = 100
STEM = re.compile(r"pass|pwd|secret|token|authorization|credential|cookie|jwt|key", re.IGNORECASE)
"""Occurs in every name of a credential."""
SENTENCE = re.compile(r"[A-Z][a-z]* .*\.")
"""Forms and validators list such sentences under the name of each invalid field."""

_LOWER_STEM = re.compile(STEM.pattern)  # several times faster
_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
# `key`, `tokens` and `pass` have too many other meanings to count without a qualifier.
_KEYS = (
    *("api", "access", "account", "app", "auth", "consumer", "encryption", "license", "master"),
    *("private", "secret", "session", "signing", "subscription"),
)
_COLLECTIONS = (
    *("cookies", "passwords", "secrets"),
    *(f"{it}keys" for it in _KEYS),
    *(f"{it}tokens" for it in ("access", "api", "auth", "refresh")),
)
_SECRETS = (
    *("password", "passwd", "passphrase", "pwd", "secret", "token", "jwt"),
    *("authorization", "cookie", "credential", "credentials"),
    *(f"{it}key" for it in _KEYS),
    *(f"{it}pass" for it in ("admin", "db", "smtp", "user")),
    *_COLLECTIONS,
)
# Positions in a listing, fencing tokens, and the tokens of language models.
_OTHER_TOKEN = re.compile(
    r"(?:^| )(?:page|next|continuation|idempotency|fencing|max|per|first|[be]os|pad|stop) ?token$"
)
# After the word for a credential, these name something about it.
_ABOUT = re.compile(
    r"(?:algorithm|amount|at|audience|budget|cost|count|counter|date|dir|domain|enabled|endpoint"
    r"|error|exception|expiration|expired|expire|expiry|failed|field|file|format|id|index|info"
    r"|issuer|kind|len|length|lifetime|limit|method|mode|model|ms|name|path|policy|prompt|provider"
    r"|rate|request|required|reset|response|scope|second|size|source|state|status|stdin|time"
    r"|timeout|total|ttl|type|uri|url|usage|used|version|warning)s?"
)
_DESCRIPTIVE = re.compile(
    r"(?:^| )(?:account|bucket|database|endpoint|host|profile|project|region|scopes?|type|user)"
    r"(?: ?(?:id|name|url))?$"
)


def _words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(name[-2 * NAME_MAX :])]


def is_secret_name(name: str) -> bool:
    """Whether a name has a word for a credential, and no later word such as `file` or `count`."""
    if not _LOWER_STEM.search(name[-2 * NAME_MAX :].lower()) or name.startswith("--no-"):
        return False
    words = _words(name)
    while words:
        # Joined, because `PGPASSWORD`, `apikey` and `passWord` do not split at their words.
        if "".join(words[-3:]).endswith(_SECRETS):
            return not _OTHER_TOKEN.search(" ".join(words))
        # A phrase names a credential only if it ends in one.
        if _ABOUT.fullmatch(words.pop()) or " " in name:
            break
    return False


def is_descriptive(field: str, credential: str) -> bool:
    """Whether a field of a credential only says where the credential applies."""
    # The keys of a collection say whose credential an entry is, and may be any word.
    is_collection = "".join(_words(credential)).endswith(_COLLECTIONS)
    return not is_collection and bool(_DESCRIPTIVE.search(" ".join(_words(field))))
