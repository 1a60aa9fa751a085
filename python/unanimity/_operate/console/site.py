"""The console as the `Site` of a control endpoint. Its pages are imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from ..._backends.consensus.raft import RaftConsensusService
    from ..._base.secrets import Secrets
    from ..control.deployment import Deployment
    from ..control.endpoint import Guard
    from ..control.handler import Pages


class ConsoleSite:
    """Implements `Site`."""

    def guard(self, tokens: Secrets | None, hosts: set[str], read_tokens: Secrets | None) -> Guard:
        """Return the guard that accepts these tokens and host names."""
        from .access import Access

        return Access(tokens, hosts, read_tokens)

    def service_pages(self, source: Deployment) -> Pages:
        """Return the pages of a service."""
        from .router import Console

        return Console(source)

    def node_pages(self, node: RaftConsensusService, loop: AbstractEventLoop) -> Pages:
        """Return the pages of a node that runs without a service."""
        from .pages.stores import node_page

        return lambda request: node_page(node, loop, request)
