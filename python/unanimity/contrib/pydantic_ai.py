"""Runs a pydantic-ai agent in a workflow, with its model requests and tool calls as steps.

agent = Agent(model, name="librarian", capabilities=[UnanimityDurability()])
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from ._late import LateClass

if TYPE_CHECKING:
    from ._pydantic_ai import UnanimityDurability
else:
    UnanimityDurability = LateClass("_pydantic_ai", "UnanimityDurability", "pydantic-ai")
    """A pydantic-ai capability that records an agent's model requests and tool calls as steps.

    Create the agent with `capabilities=[UnanimityDurability()]`, and run it inside a workflow.
    After a crash, only the requests and calls without a recorded result are repeated.
    """

__all__ = ["UnanimityDurability", "send_answer"]

_Sent = TypeVar("_Sent", covariant=True)


class _Service(Protocol[_Sent]):
    def send(self, run_id: str, topic: str, value: Any, /, *, id: str) -> _Sent: ...


def send_answer(service: _Service[_Sent], token: str, answer: object) -> _Sent:
    """Answer an agent run that is waiting, for example for the approval of a tool call.

    When the run needs an answer, it calls the function that you have passed to pydantic-ai's
    `HandleDeferredToolCalls` or `wait_for_external_event`, such as `ask` in the example. That
    function receives a token that identifies the question. Pass that token as `token`. You can
    answer from any process. Only the first answer for a token is used. Like `service.send`, this
    returns False if the run has finished. With a blocking service, omit the `await`.

    Examples:
        >>> from pydantic_ai import Agent
        >>> from pydantic_ai.external_events import wait_for_external_event
        >>> from unanimity import durable
        >>> from unanimity.contrib.pydantic_ai import UnanimityDurability, send_answer
        >>> agent = Agent("test", name="waiter", capabilities=[UnanimityDurability()])
        >>> async def ask(token: str) -> None:
        ...     await durable.publish("questions", token)
        >>> @agent.tool_plain(durable=False)
        ... async def drink():
        ...     return await wait_for_external_event("drink", ask=ask)
        >>> @durable.workflow
        ... async def serve() -> str:
        ...     return (await agent.run("Take the order")).output
        >>> service = memory_service(workflows=[serve])
        >>> run = await service.start_workflow(serve)
        >>> [await send_answer(service, it.value, "tea") async for it in run.follow("questions")]
        [True]
        >>> await run.result()
        '{"drink":"tea"}'
    """
    from ._pydantic_ai_steps import message_for

    run_id, topic, value = message_for(token, answer)
    return service.send(run_id, topic, value, id=topic)
