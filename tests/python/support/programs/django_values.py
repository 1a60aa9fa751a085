"""Passes Django's models and errors to a workflow, and fails if one arrives incomplete."""

from __future__ import annotations

import asyncio
from typing import Any

import django
import pytest
from django.conf import settings
from django.core import validators
from django.core.exceptions import ValidationError
from django.utils.functional import SimpleLazyObject
from django.utils.translation import gettext_lazy

from unanimity import InvalidRequest, durable
from unanimity.testing import memory_service

CASES = ("plain", "lazy", "plural", "list", "fields")


def validate(case: str) -> None:
    if case == "plain":
        raise ValidationError("%(value)s is odd", code="odd", params={"value": 3})
    if case == "lazy":
        validators.validate_email("nobody")
    if case == "plural":
        validators.MaxLengthValidator(2)("long")
    parts = [gettext_lazy("This field is required."), ValidationError("short", code="short")]
    raise ValidationError(parts if case == "list" else {"name": parts})


def seen_in(error: ValidationError) -> list[Any]:
    by_field = error.message_dict if hasattr(error, "error_dict") else None
    return [error.messages, str(error), getattr(error, "code", None), by_field]


check = durable.step(permanent=(ValidationError,))(validate)


@durable.workflow
async def form(case: Any) -> Any:
    try:
        await check(case)
    except ValidationError as error:
        return seen_in(error)


async def main() -> None:
    from django.contrib.contenttypes.models import ContentType

    async with memory_service(workflows=[form]) as service:
        for case in CASES:
            with pytest.raises(ValidationError) as raised:
                validate(case)
            run = await service.start_workflow(form, case)
            assert await run.result(30) == seen_in(raised.value), case
        for value in (ContentType(1), ContentType.objects.all(), SimpleLazyObject(ContentType)):
            with pytest.raises(InvalidRequest, match="primary key"):
                await service.start_workflow(form, value)


if __name__ == "__main__":
    settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"])
    django.setup()
    asyncio.run(main())
